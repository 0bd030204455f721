"""Read a file that travels in pieces: NAME.000, NAME.001 and so on, as `split -d -a 3` writes them.

Pieces have no header, and their reader verifies the joined bytes. A list of the pieces' digests only explains a
refusal, so that list needs no trust.
"""

from __future__ import annotations

import hashlib
import io
import os
import re
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO, cast

from .manifest import MAX_BYTES

MAX_PIECES = 1000
ANY_SUFFIX = ".[0-9][0-9][0-9]"  # a glob pattern


def is_piece(path: Path) -> bool:
    return path.match(f"*{ANY_SUFFIX}")


def piece(whole: Path, number: int) -> Path:
    """Return the path of a piece. The first piece has the number 0."""
    return whole.with_name(f"{whole.name}.{number:03}")


def present(path: Path) -> list[Path]:
    """Return a piece's siblings from the first piece, even if that is missing, up to the next missing number."""
    first, *others = (piece(path.with_suffix(""), number) for number in range(MAX_PIECES))
    return [first, *takewhile(Path.is_file, others)]


def open_joined(path: Path) -> BinaryIO:
    """Open a whole file, or all pieces of the file to which a piece belongs."""
    return join(present(path)) if is_piece(path) else path.open("rb")


def join(files: Sequence[Path]) -> BinaryIO:
    """Open some files as one seekable file, with the name of the first. An OSError names the piece."""
    return cast(BinaryIO, _Joined(files))


class _Joined(io.BufferedIOBase):
    def __init__(self, files: Sequence[Path]) -> None:
        self.name = str(files[0])
        self._ranges: list[tuple[Path, range]] = []  # equal pieces of a blob are the same file
        self._size = 0
        for file in files:
            span = range(self._size, self._size + file.stat().st_size)
            self._ranges.append((file, span))
            self._size = span.stop
        self._position = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size}[whence]
        return self._position

    def read(self, size: int | None = -1) -> bytes:
        end = self._size if size is None or size < 0 else self._position + size
        chunks = []
        for path, span in self._ranges:
            if self._position in span and self._position < end:
                try:
                    with path.open("rb") as file:
                        file.seek(self._position - span.start)
                        chunks.append(file.read(min(end, span.stop) - self._position))
                except OSError as error:
                    raise OSError(error.errno, error.strerror, str(path)) from error
                self._position += len(chunks[-1])
        return b"".join(chunks)


def listed(path: Path, checksums: Path) -> dict[str, str]:
    """Return name -> SHA-256 (hex) of a piece and its siblings, from an untrusted list in the format of sha256sum."""
    if not checksums.is_file():
        return {}
    with checksums.open(errors="replace") as file:
        lines = re.findall(rf"(?m)^([0-9a-f]{{64}})  ({re.escape(path.stem)}\.[0-9]{{3}})$", file.read(MAX_BYTES))
    return {name: digest for digest, name in lines}


def _sha256_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def faults(folder: Path, digests: Mapping[str, str], sha256_of: Callable[[Path], str] = _sha256_of) -> list[str]:
    """Describe each file that differs from its SHA-256 (hex). The keys of `digests` are paths below the folder."""
    clauses = []
    for name, digest in digests.items():
        try:
            if not (folder / name).is_file():
                clauses.append(f"{name} is missing")
            elif sha256_of(folder / name) != digest:
                clauses.append(f"{name} is damaged")
        except OSError as error:
            clauses.append(f"{name} is unreadable ({error.strerror})")
    return clauses
