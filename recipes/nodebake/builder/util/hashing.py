"""Hash files with SHA-256, each file once per run.

A file counts as unchanged while its inode, size, modification time and change time stay the same.
"""

import ctypes
import hashlib
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nodebake.builder.util.filecopy import CHUNK

_SETTLED = 2.0  # seconds; a second write within one tick of a file system's clock leaves the change time as it is
# ext4, XFS, Btrfs and tmpfs in statfs(2). FAT has no change time, and a server or a FUSE program can report any time.
_LOCAL_FILE_SYSTEMS = (0xEF53, 0x58465342, 0x9123683E, 0x01021994)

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


def shows_changes(descriptor: int) -> bool:
    """Return whether stat_key() of an open file can be trusted to show all changes from now on, also in later runs.

    No other user may be able to write the file, because a write through mmap(2) can leave both times as they are.
    """
    stat = os.fstat(descriptor)
    is_private = stat.st_uid in (0, os.geteuid()) and not stat.st_mode & 0o022
    statfs = (ctypes.c_ulong * 32)()  # larger than the structure, which begins with the type
    is_local = ctypes.CDLL(None).fstatfs(descriptor, statfs) == 0 and statfs[0] in _LOCAL_FILE_SYSTEMS
    return is_private and is_local and time.time() - stat.st_ctime > _SETTLED
