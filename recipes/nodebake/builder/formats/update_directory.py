"""Maintain a directory with the update bundles of several clusters, and one copy of the blobs that they need.

Each file in blobs/ is named by its SHA-256, and so is each piece of a large blob. Clusters therefore never write
different bytes under one name, whatever their versions and their limits for the size of a file.
"""

import hashlib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from nodebake.builder.formats.archive import Blob
from nodebake.builder.util import atomic, filecopy
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import remember, sha256_of
from nodebake.builder.util.progress import Advance, amount
from nodebake.protocol.artifacts.archive import BadPartError, read_manifest
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.pieces import MAX_PIECES
from nodebake.protocol.updates.update_round import BLOBS

_intact: dict[tuple[int, ...], str] = {}  # _identity() -> SHA-256 (hex) of the blobs that this run has written or read


def write_blobs(folder: Path, blobs: Sequence[Blob], max_bytes: int | None, advance: Advance) -> dict[str, list[Part]]:
    """Write the files that are missing or damaged, and return UpdateRound.blob_files.

    Args:
        max_bytes: The size of the pieces of larger blobs, or None.
        advance: Gets the number of bytes that are in place.

    Raises:
        BakeError: The blobs need too many pieces, or the disk is full.
    """
    size = sum(blob.part.size for blob in blobs)
    if max_bytes and size > max_bytes * MAX_PIECES:
        problem = f"cannot split {amount(size, 'bytes')}: that needs more than {MAX_PIECES} pieces"
        raise BakeError(problem, remedy="raise media.maxFileSize in the cluster file")
    files: dict[str, list[Part]] = {}
    done_bytes = 0
    for blob in blobs:
        for piece in _pieces(blob, max_bytes):
            part = piece.part._replace(name=f"{BLOBS}/{piece.part.digest}")
            path = folder / part.name
            if not path.exists() or (_intact.get(_identity(path)) or sha256_of(path)) != part.digest:
                with atomic.atomic_write(path, mode=0o644) as out:
                    piece.copy_to(out)
            remember(path.stat(), part.digest)  # SHA256SUMS lists this digest, so a damaged copy fails its check
            _intact[_identity(path)] = part.digest
            files.setdefault(blob.part.digest, []).append(part)
            done_bytes += part.size
            advance(done_bytes)
    return files


def _identity(path: Path) -> tuple[int, ...]:
    """Identify a file without its change time, which keep() sets for each site, also in other processes."""
    stat = path.stat()
    return stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns


def _pieces(blob: Blob, max_bytes: int | None) -> Iterator[Blob]:
    if max_bytes is None or blob.part.size <= max_bytes or isinstance(blob.source, bytes):
        yield blob
        return
    with blob.source.open("rb") as file:
        file.seek(blob.offset)
        for start in range(0, blob.part.size, max_bytes):
            size = min(max_bytes, blob.part.size - start)
            sha256 = hashlib.sha256()
            for position in range(0, size, filecopy.CHUNK):
                sha256.update(file.read(min(filecopy.CHUNK, size - position)))
            yield Blob(Part(blob.part.name, sha256.hexdigest(), size), blob.source, blob.offset + start)


def files_of(bundle: Path) -> list[Path]:
    """Return the files in blobs/ that a bundle needs. The bundle is not verified, so only digests become paths."""
    with bundle.open("rb") as file:
        try:
            digests = re.findall(rf'"{BLOBS}/([0-9a-f]{{64}})"'.encode(), read_manifest(file))
        except BadPartError:  # no machine can use this bundle
            return []
    return [bundle.parent / BLOBS / digest.decode() for digest in dict.fromkeys(digests)]


def keep(bundle: Path, folder: Path) -> Path:
    """Put a bundle and its blobs into another directory too, under a name that no other bundle has. Return its path."""
    kept = folder / f"{bundle.stem}-{sha256_of(bundle)[:12]}{bundle.suffix}"
    copy(bundle, kept)
    return kept


def copy(bundle: Path, new_path: Path) -> None:
    """Give a bundle a second path, with its blobs next to it. Existing files stay as they are."""
    folder = new_path.parent
    targets = {file: folder / BLOBS / file.name for file in files_of(bundle) if file.exists()} | {bundle: new_path}
    with atomic.disk_errors(folder):
        folder.mkdir(mode=0o700, exist_ok=True)
        for source, target in targets.items():
            if not target.exists():
                target.parent.mkdir(exist_ok=True)
                _link_or_copy(source, target)


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        target.hardlink_to(source)
    except OSError:  # not every file system has hard links
        with source.open("rb") as file, atomic.atomic_write(target, mode=0o644) as out:
            filecopy.copy_range(file, out, source.stat().st_size)


def prune(folder: Path) -> None:
    """Delete the files in blobs/ that no bundle in the directory needs, including those of killed builds."""
    needed = {file for bundle in folder.glob("*.tar") for file in files_of(bundle)}
    for file in set(folder.glob(f"{BLOBS}/*")) - needed:
        file.unlink()
