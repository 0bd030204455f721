"""Write a file whole, or in the pieces that protocol/artifacts/pieces.py reads."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodebake.builder.util import atomic, filecopy
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import amount
from nodebake.protocol.artifacts.pieces import ANY_SUFFIX, MAX_PIECES, is_piece, piece


def existing(*targets: Path) -> list[Path]:
    """Return those of the files that exist, and their pieces in order."""
    return [path for file in targets for end in ("", ANY_SUFFIX) for path in sorted(file.parent.glob(file.name + end))]


def describe(target: Path) -> str:
    """Return the size of a written file, with the number of its pieces."""
    files = existing(target)
    size = amount(sum(file.stat().st_size for file in files), "bytes")
    return f"{size}, pieces .000 to {files[-1].suffix}" if is_piece(files[0]) else size


@contextmanager
def writing(target: Path, max_bytes: int | None) -> Iterator[Path]:
    """Yield a path for the whole file. Then replace `target` and its earlier pieces, with pieces if there is a limit.

    Raises:
        BakeError: The file needs too many pieces, or the disk is full. The earlier files then stay.
    """
    whole = target.with_name(f".{target.name}")
    try:
        yield whole
        written = _split(whole, max_bytes) if max_bytes else [whole]
        for path in existing(target):
            path.unlink()
        for path in written:
            path.rename(path.with_name(path.name.removeprefix(".")))
        atomic.fsync(target.parent)
    finally:
        for path in existing(whole):
            path.unlink()


def _split(whole: Path, max_bytes: int) -> list[Path]:
    """Move a file's content into pieces. Begin at the end, so that the disk needs room for only one more piece."""
    stat = whole.stat()
    if stat.st_size > max_bytes * MAX_PIECES:
        problem = f"cannot split {amount(stat.st_size, 'bytes')}: that needs more than {MAX_PIECES} pieces"
        raise BakeError(problem, remedy="raise media.maxFileSize in the cluster file")
    written = []
    with whole.open("r+b") as file:
        for offset in reversed(range(0, stat.st_size, max_bytes)):
            written.append(piece(whole, offset // max_bytes))
            file.seek(offset)
            with atomic.atomic_write(written[-1], mode=stat.st_mode & 0o777) as out:
                filecopy.copy_range(file, out, min(max_bytes, stat.st_size - offset))
            file.truncate(offset)
    return written
