"""Write SHA256SUMS, its signature and the public key, with which a reviewer checks the files that enter a site.

Each task hashes its files right after it has written them, and doit keeps this receipt with the task's state. The list
is made of receipts, never of the folder's content. So no file is read again for the list, and no build signs a file
that was changed or added afterwards. recipes/docs/how-to/hand-over-media.md has the reviewer's side.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from nodebake.builder.credentials import store
from nodebake.builder.tasks import inputs
from nodebake.builder.tasks.context import Build
from nodebake.builder.tasks.fingerprint import digest
from nodebake.builder.util import atomic
from nodebake.builder.util.hashing import sha256_of_each

_LAST_LIST = ("hand-over", "last list")  # section and key in Build.record_digests


def receipt(build: Build, paths: Sequence[Path]) -> dict[str, str]:
    """Hash files that were just written into the cluster's build folder.

    Returns:
        Their lines of SHA256SUMS as "checksums". The receipt of no files is empty.
    """
    if not paths:
        return {}
    names = [str(path).removeprefix(f"{build.paths.folder}/") for path in paths]
    return {"checksums": _format(dict(zip(names, sha256_of_each(paths), strict=True)))}


def seal(build: Build, values: Mapping[str, str], inputs_digest: str) -> dict[str, str]:
    """Return the "mac" to store with the receipt among a task's values, or nothing if the task has no receipt.

    Other programs can change doit's state. The MAC covers the task's inputs, so an earlier receipt cannot be replayed.
    """
    if "checksums" not in values:
        return {}
    message = f"receipt\n{inputs_digest}\n{values['checksums']}"
    return {"mac": hmac.digest(build.secrets.serial_seed, message.encode(), "sha256").hex()}


def is_forged(build: Build, stored: Mapping[str, str], inputs_digest: str) -> bool:
    """Return whether a stored receipt has checksums that no build of this cluster has computed for these inputs."""
    return stored.get("mac") != seal(build, stored, inputs_digest).get("mac")


def digests_in(receipts: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Return the files of receipts that are not forged, as parse() does."""
    return parse("".join(stored.get("checksums", "") for stored in receipts))


def parse(text: str) -> dict[str, str]:
    """Return path below the cluster's build folder -> SHA-256 (hex), for lines that `sha256sum` prints."""
    return {line[66:]: line[:64] for line in text.splitlines()}


def write(build: Build, current: Mapping[str, str]) -> dict[str, str]:
    """Write the list, its signature and the public key, unless they are unchanged. Return the list as parse() does.

    A partial build cannot know whether other files are out of date. They stay in the list only while nothing has
    changed for any machine.

    Args:
        current: The files that this build has written or found up to date, from digests_in().

    Raises:
        BakeError: The disk is full or read-only, or access is denied.
    """
    listed = dict(current)
    last = _content(build.paths.checksums[0])
    if build.record_digests.get(*_LAST_LIST) == _identity(build, last):
        for name, sha256 in parse(last.decode()).items():
            if name not in current and (build.paths.folder / name).exists():
                listed[name] = sha256
    text = _format(listed).encode()
    contents = (text, store.sign(build.secrets, text), build.secrets.signing.public_pem)
    for path, content in zip(build.paths.checksums, contents, strict=True):
        if _content(path) != content:
            atomic.write(path, content)
    build.record_digests.remember(*_LAST_LIST, _identity(build, text))
    return listed


def _identity(build: Build, text: bytes) -> str:
    """Return a digest of a list, and of everything that can make its files out of date."""
    generation = build.ownership.history().newest
    return digest({"list": text, "state": inputs.desired_state(build), "generation": generation, "round": build.round})


def _format(digests: Mapping[str, str]) -> str:
    return "".join(f"{sha256}  {name}\n" for name, sha256 in sorted(digests.items()))


def _content(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""
