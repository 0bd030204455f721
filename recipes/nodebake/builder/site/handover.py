"""Write the manifest SHA256SUMS and the public key, with which a reviewer checks the files that enter a site.

Each task hashes its files right after it has written them, and doit keeps the checksums with the task's state. The list
is made of these checksums, never of the folder's content. So no file is read again for the list, and no build signs a
file that was changed or added afterwards. recipes/docs/carry-media.md has the reviewer's side.
"""

import hashlib
import hmac
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from nodebake.builder.clusterfile import locations
from nodebake.builder.credentials import pki, store
from nodebake.builder.formats import update_directory
from nodebake.builder.site import inputs
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest
from nodebake.builder.site.paths import Paths
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import sha256_of, sha256_of_each
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.artifacts.manifest import MAX_BYTES, Manifest, ManifestKind, Part, parse, verify
from nodebake.protocol.errors import InstallError
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.updates.update_round import BLOBS

_LAST_LIST = ("hand-over", "last list")  # section and key in Build.record_digests


def checksums(build: Build, paths: Sequence[Path]) -> dict[str, str]:
    """Hash files that were just written into the cluster's build folder.

    Returns:
        Their parts as "checksums", and their modification times as "times", in JSON. Empty without files.
    """
    if not paths:
        return {}
    names = [str(path).removeprefix(f"{build.paths.folder}/") for path in paths]
    stats = [path.stat() for path in paths]
    parts = map(Part, names, sha256_of_each(paths), (stat.st_size for stat in stats), strict=True)
    return {"checksums": json.dumps(list(parts)), "times": json.dumps([stat.st_mtime_ns for stat in stats])}


def has_changed_files(build: Build, stored: Mapping[str, str]) -> bool:
    """Return whether a file from checksums() has changed since. Only a file with another time is read."""
    times = set(json.loads(stored.get("times", "[]")))
    for part in parts_in([stored]).values():
        path = build.paths.folder / part.name
        if not path.exists() or (stat := path.stat()).st_size != part.size:
            return True
        if stat.st_mtime_ns not in times and sha256_of(path) != part.digest:
            return True
    return False


def seal(build: Build, values: Mapping[str, str], inputs_digest: str) -> dict[str, str]:
    """Return the "mac" to store with the checksums among a task's values, or nothing if the task has none.

    Other programs can change doit's state. The MAC covers the task's inputs, so earlier checksums cannot be replayed.
    """
    if "checksums" not in values:
        return {}
    message = f"receipt\n{inputs_digest}\n{values['checksums']}"
    return {"mac": hmac.digest(build.secrets.serial_seed, message.encode(), "sha256").hex()}


def is_forged(build: Build, stored: Mapping[str, str], inputs_digest: str) -> bool:
    """Return whether a task's values have checksums that no build of this cluster has computed for these inputs."""
    return stored.get("mac") != seal(build, stored, inputs_digest).get("mac")


_CHECKSUMS = Reader(list[Part], "the checksums of an earlier task", "run doit clean, and build again")


def parts_in(task_values: Iterable[Mapping[str, str]]) -> dict[str, Part]:
    """Return the files with checksums that are not forged, by their paths below the cluster's build folder."""
    parts = (part for stored in task_values for part in _CHECKSUMS.parse(stored.get("checksums", "[]")))
    return {part.name: part for part in parts}


def check_sizes(build: Build, files: Mapping[str, Part], *, isos_must_fit: bool) -> None:
    """Report the files above media.maxFileSize. With `isos_must_fit`, raise BakeError for installation ISOs."""
    limit = build.cluster.max_file_size
    oversized = sorted(name for name, part in files.items() if limit and part.size > limit)
    isos = [name for name in oversized if name.startswith(("seeds/", "boot-"))]
    if isos and isos_must_fit:
        remedy = f"raise the limit to {max(files[name].size for name in isos) // 10**6 + 1}M"
        if any(node.media == "full" and f"seeds/{node.name}.iso" in isos for node in build.cluster.nodes):
            remedy = f"set media.type: thin (recipes/docs/other-media.md), or {remedy}"
        raise BakeError(
            f"cannot fit {abbreviate(isos)} into media.maxFileSize: a machine cannot start from an ISO in pieces",
            where=locations.parse(build.cluster.file).place("media", "maxFileSize"),
            remedy=remedy,
        )
    if oversized:
        build.host.progress.note(f"Larger than media.maxFileSize, so carry with split and cat: {abbreviate(oversized)}")


def write(build: Build, current: Mapping[str, Part]) -> dict[str, Part]:
    """Write the list, a lasting copy and the public key, unless they are unchanged. Return the list as parts_in() does.

    A partial build cannot know whether other files are out of date. They stay in the list only while nothing has
    changed for any machine.

    Args:
        current: The files that this build has written or found up to date, from parts_in().

    Raises:
        BakeError: The disk is full or read-only, or access is denied.
    """
    listed = dict(current)
    last = _content(build.paths.checksums[0])
    if build.record_digests.get(*_LAST_LIST) == _identity(build, last):
        unused = _blobs_of_other_clusters(build.paths)  # a build of such a cluster may delete them
        for part in parse(last).parts:
            path = build.paths.folder / part.name
            if part.name not in current and path.exists() and path not in unused:
                listed[part.name] = part
    fields = {"generation": build.ownership.history().newest.argument}
    manifest = Manifest(ManifestKind.HANDOVER, build.secrets.cluster_id, fields, sorted(listed.values()))
    text = store.sign_manifest(build.secrets, manifest)
    files = {build.paths.kept_checksums / hashlib.sha256(text).hexdigest(): text}
    files |= zip(build.paths.checksums, (text, build.secrets.signing.public_pem), strict=True)
    for path, content in files.items():
        if _content(path) != content:
            atomic.write(path, content)
    build.record_digests.remember(*_LAST_LIST, _identity(build, text))
    return listed


def _blobs_of_other_clusters(paths: Paths) -> set[Path]:
    """Return the shared blobs that no bundle of this cluster needs, as Paths.listed() names them."""
    own = {file for bundle in paths.updates for file in update_directory.files_of(bundle)}
    return {paths.listed(file) for file in paths.shared_updates.glob(f"{BLOBS}/*") if file not in own}


def read(build: Build, path: Path) -> Manifest | None:
    """Return an untrusted list, or None if it is missing, damaged or from another cluster."""
    with suppress(OSError, InstallError):
        if path.is_file():
            with path.open("rb") as file:
                key = build.secrets.signing.public_pem
                return verify(file.read(MAX_BYTES), ManifestKind.HANDOVER, key, pki.is_valid_signature)
    return None


@cache
def current_files(build: Build) -> set[Path]:
    """Return the listed files of the newest generation. The build folder may also have files of earlier ones."""
    manifest = read(build, build.paths.checksums[0]) if store.has_secrets(build.store_dir) else None
    if manifest is None or manifest.fields.get("generation") != build.ownership.history().newest.argument:
        return set()
    files = {build.paths.folder / part.name for part in manifest.parts}
    # The tarball of an ISO with a passphrase is never listed.
    files |= {build.paths.tarball(node) for node in build.cluster.nodes if build.paths.seed(node) in files}
    return set(filter(Path.exists, files))


def _identity(build: Build, text: bytes) -> str:
    """Return a digest of a list, and of everything that can make its files out of date."""
    generation = build.ownership.history().newest
    return digest({"list": text, "state": inputs.desired_state(build), "generation": generation, "round": build.round})


def _content(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""
