"""Hash files with SHA-256, each file once per run.

A file counts as unchanged while its inode, size, modification time and change time stay the same.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nodebake.builder.util.filecopy import CHUNK

_digests: dict[tuple[int, ...], str] = {}


def hash_file(path: Path, algorithm: str = "sha256") -> str:
    """Return the file's digest in lower-case hex."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, algorithm).hexdigest()


def sha256_of(path: Path) -> str:
    """Return the file's SHA-256 (hex). It is computed only if this run has not hashed the file yet."""
    # Taken before reading: if the file changes meanwhile, the next call sees a different stat and hashes again.
    stat = path.stat()
    if (digest := known_sha256(stat)) is None:
        digest = hash_file(path)
        remember(stat, digest)
    return digest


def sha256_of_each(paths: Sequence[Path]) -> list[str]:
    """Return sha256_of() for a few files. Large files are hashed at the same time, each in a thread."""
    if all(path.stat().st_size < CHUNK for path in paths):
        return list(map(sha256_of, paths))
    with ThreadPoolExecutor() as threads:
        return list(threads.map(sha256_of, paths))


def known_sha256(stat: os.stat_result) -> str | None:
    """Return the SHA-256 (hex) of the file with this stat result, or None if this run has not hashed the file yet."""
    return _digests.get(stat_key(stat))


def remember(stat: os.stat_result, sha256: str) -> None:
    """Store a digest that the caller has computed. Take `stat` before reading the file."""
    _digests[stat_key(stat)] = sha256


def stat_key(stat: os.stat_result) -> tuple[int, ...]:
    """Return a key that changes whenever the file's content, mode or owner changes."""
    return stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns
