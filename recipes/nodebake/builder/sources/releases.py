"""Download upstream's releases, and decide whether a build may do without them."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from urllib.parse import urljoin

from nodebake.builder.clusterfile import locations
from nodebake.builder.model.cluster import Arch, Source
from nodebake.builder.model.versions import setting
from nodebake.builder.sources import checksums
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.components import COMPONENTS, Component, load_components
from nodebake.builder.sources.http.download import fetch, locate
from nodebake.builder.sources.http.http_client import HttpClient, NotServed, TemporaryError, Unreachable
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.sources.oci.pull import Blob, ImageParts, find_index, pull_image
from nodebake.builder.sources.unpack import unpack
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.images.image_names import parse, server_of

_NO_RELEASE_HOST = BakeWarning(
    Kind.NO_RELEASE_HOST,
    "no release host is reachable, so components are built from Go modules, and the pause image from Debian's "
    "catatonit. The lock file keeps this choice until you run: doit source=release",
)


def download(component: Component, arch: Arch, build_host: BuildHost) -> dict[str, str]:
    """Download upstream's files into the cache. Return their digests: file -> SHA-256."""
    release = component.release
    member = release.member or "{file}"
    members = {component.fill(member, arch=arch, file=name): name for name in component.files}
    if release.image is not None:
        location = ", ".join(component.fill(release.image, file=name) for name in component.files)
        digests: dict[str, str] = {}
        for path, name in members.items():
            digests |= _unpack_layers(pull(component, arch, build_host, name).layers, path, name, build_host.cache)
    elif release.url is None or isinstance(release.sha256, str):
        raise BakeError(
            f"cannot download {component.name}: its release has neither an image nor a URL with digests",
            where=COMPONENTS,
        )
    else:
        expected = release.sha256[arch]
        if "" not in expected:
            urls = {name: component.fill(release.url, arch=arch, file=name) for name in component.files}
            return {
                name: _fetch_file(component, url, expected[name], build_host, f"{name} {component.version} {arch}")
                for name, url in urls.items()
            }
        location = component.fill(release.url, arch=arch, file=component.files[0])
        title = f"{component.name} {component.version} {arch}"
        digest = _fetch_file(component, location, expected[""], build_host, title)
        if release.member is None:
            return {component.files[0]: digest}
        digests = unpack(build_host.cache.path(digest), members, build_host.cache)
    if missing := [name for name in component.files if name not in digests]:
        raise BakeError(f"cannot find {', '.join(missing)} in the release of {component.name}", where=location)
    return digests


def pull(component: Component, arch: Arch, build_host: BuildHost, file: str = "") -> ImageParts:
    """Download a component's image, or the image with one of its files. The errors are those of pull_image().

    If Nodebake has no digest, the first download locks the digest of the tag. Each other build host checks once that
    the tag still has that digest. Otherwise a changed lock file could select an older release of the repository.
    """
    reference = component.fill(str(component.release.image), file=file)
    if component.release.sha256:
        return pull_image(reference, f"sha256:{component.release.sha256}", arch, build_host)
    entry = LockEntry(build_host, checksums.SECTION, reference)
    sha256 = entry.verified()
    if sha256 is None:
        sha256 = find_index(reference, build_host)
        entry.confirm(sha256, "the registry's tag")
        build_host.progress.note(f"{reference}: the digest of this tag is now in the lock file")
    return pull_image(reference, f"sha256:{sha256}", arch, build_host)


def _fetch_file(component: Component, url: str, pinned: str, build_host: BuildHost, title: str) -> str:
    """Download one URL of a release into the cache. Return the file's SHA-256 (hex), which is `pinned` if known."""
    if not pinned:
        return checksums.fetch_and_lock(component, url, build_host, title=title)
    fetch(url, f"sha256:{pinned}", build_host, title=title)
    return pinned


def _unpack_layers(layers: Sequence[Blob], path: str, name: str, cache: Cache) -> dict[str, str]:
    """Copy a file from the uppermost layer that has its path into the cache. Return {name: SHA-256}, or {}."""
    for layer in reversed(layers):
        if not layer.media_type.endswith("gzip"):
            raise BakeError(f"cannot unpack an image layer of type {layer.media_type}", where=layer.digest)
        if digests := unpack(layer.path, {path: name}, cache):
            return digests
    return {}


def fall_back(error: BakeError, component: Component, source: Source | None, build_host: BuildHost) -> None:
    """Warn that a component is built on the build host, if no release host is reachable at all.

    The lock file keeps the choice, so an outage must not cause it.

    Args:
        error: Why the download has failed.
        source: The source that `doit source=` or the lock file requires for the component.

    Raises:
        BakeError: The release is required, or a release host is reachable.
    """
    if source is None and isinstance(error, Unreachable) and is_cut_off(build_host):
        build_host.progress.warn(_NO_RELEASE_HOST)
        return
    title = f"{component.name} {component.version}"
    if isinstance(error, NotServed) and error.status == 404 and component.cluster_file:
        key = setting(component.name)
        raise BakeError(
            f"cannot find {title} at {error.where}: {error.problem}",
            where=locations.parse(component.cluster_file).place(*key.split(".")),
            remedy=f"set {key} to a version that upstream has released. If you use a mirror, add the release there",
        ) from error
    remedy = error.remedy or "try again later, or use a mirror that has the release"
    raise BakeError(
        f"cannot obtain the release of {title}: {error.problem}",
        where=error.where,
        remedy=f"{remedy}. To compile all components instead: doit source=modules",
    ) from error


def is_cut_off(build_host: BuildHost) -> bool:
    """Return True if no release host answers, unless a mirror or the lock file shows that this is only an outage."""
    entries = build_host.choices.section("components").values()
    if entries and all(isinstance(entry, dict) and entry.get("source") == "release" for entry in entries):
        return False
    urls = {_host_url(component) for component in load_components().values()}
    if not build_host.is_cut_off and all(locate(url, build_host) == url for url in urls):
        with ThreadPoolExecutor(len(urls)) as pool:  # behind a firewall, each request waits for its timeout
            build_host.is_cut_off = not any(pool.map(lambda url: _answers(url, build_host), urls))
    return build_host.is_cut_off


def _host_url(component: Component) -> str:
    if component.release.image is None:
        return urljoin(str(component.release.url), "/")
    reference = component.fill(component.release.image, file=component.name)
    return f"https://{server_of(parse(reference).registry)}/v2/"


def _answers(url: str, build_host: BuildHost) -> bool:
    """Return True if a host accepts a connection now, whatever happens then."""
    with closing(HttpClient("probe", url, replace(build_host, silent_hosts={}))) as http:
        try:
            http.open("HEAD", url).close()
        except (BakeError, TemporaryError) as error:
            return not isinstance(error, Unreachable)
    return True
