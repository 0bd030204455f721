"""Find the digests of release files in the lists of checksums that upstream publishes."""

import re
from urllib.parse import urljoin

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import COMPONENTS, Component
from nodebake.builder.sources.http.download import fetch, fetch_unpinned, locate
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.errors import BakeError

SECTION = "checksums"  # of the lock file: upstream URL or image -> SHA-256 in hex
_MAX_LIST_BYTES = 1 << 20


def published(component: Component, url: str, build_host: BuildHost) -> str:
    """Return the SHA-256 (hex) that upstream publishes for one URL of a component's release.

    The list has the format of sha256sum, or consists of one digest.

    Raises:
        Unreachable: The host does not answer.
        NotServed: The host or the mirror does not have the list.
        BakeError: The component names no list, or the list lacks the file.
    """
    if component.release.checksums is None:
        raise BakeError(f"cannot verify {url}: the release of {component.name} has no checksums", where=COMPONENTS)
    list_url = urljoin(url, component.fill(component.release.checksums, url=url))
    text = fetch_unpinned(list_url, build_host, limit=_MAX_LIST_BYTES).decode("utf-8", "replace")
    name = re.escape(url.rpartition("/")[2])
    match = re.search(rf"^([0-9a-f]{{64}})(?:\s*\Z| [ *](?:\S*/)?{name}$)", text, re.MULTILINE)
    if match is None:
        raise BakeError(
            f"cannot find the SHA-256 of {url} in upstream's checksums",
            where=list_url,
            remedy="check whether a mirror or proxy changed the list",
        )
    return match[1]


def fetch_and_lock(component: Component, url: str, build_host: BuildHost, *, title: str) -> str:
    """Download a file for which Nodebake has no digest into the cache. Return its SHA-256 (hex).

    Each build host fetches upstream's checksum once. It is stored in the lock file, or must match the one that is
    there. The other errors are those of published() and download.fetch().
    """
    entry = LockEntry(build_host, SECTION, url)
    locked: str | None = entry.verified()
    digest = locked or published(component, url, build_host)
    fetch(url, f"sha256:{digest}", build_host, title=title)
    if locked is None:
        entry.confirm(digest, "upstream's checksum")
        source = "upstream's" if locate(url, build_host) == url else "the mirror's"
        build_host.progress.note(f"{title}: verified with {source} checksum, which is now in the lock file")
    return digest
