"""Lock files, which exclude other processes and other threads."""

import fcntl
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from nodebake.builder.util.errors import BakeError


@contextmanager
def locked(path: Path, waiting: Callable[[], None] | None = None) -> Iterator[None]:
    """Wait for the lock on a file, and hold the lock during the block. The kernel releases it if the process dies.

    The lock file is never removed. Otherwise a third process could create and lock a new file of the same name.

    Args:
        path: The lock file, which is created if it is missing. Or an existing folder.
        waiting: Called once if another process or thread holds the lock.

    Raises:
        BakeError: The lock file belongs to another user.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    flags = os.O_RDONLY if path.is_dir() else os.O_RDWR | os.O_CREAT
    try:
        handle = os.open(path, flags | os.O_CLOEXEC, 0o600)
    except PermissionError as error:
        raise BakeError(
            "cannot lock this file: it belongs to another user",
            where=path,
            remedy="run doit as the owner of the file. If the owner is root, any doit command with sudo gives "
            f"the files back to you: sudo {sys.executable} -m doit list",
        ) from error
    try:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if waiting is not None:
                waiting()
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)
