"""Copy the data and the metadata of one open file to another, with as little work as the file system allows."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import stat
from collections.abc import Callable

from .scan import attributes

_FICLONE = 0x40049409  # ioctl_ficlone(2)
_WRITE_AND_WAIT = 7  # all flags of sync_file_range(2)
_CHUNK_BYTES = 1 << 17  # two chunks fit into the processor's cache
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


def share_data(source: int, copy: int) -> None:
    """Let an empty file share the blocks of another, as XFS can. The kernel first writes the dirty pages back."""
    fcntl.ioctl(copy, _FICLONE, source)


def update_data(source: int, copy: int, size: int, check: Callable[[], None]) -> None:
    """Write those chunks to `copy` that differ from the first `size` bytes of `source`. Holes stay holes.

    Comparing is faster than writing, and leaves few dirty pages. `check` is called for each chunk.
    """
    # The next write through mmap then changes the file's ctime. fdatasync would also wait for the journal.
    if _LIBC.sync_file_range(source, 0, 0, _WRITE_AND_WAIT):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    os.ftruncate(copy, size)
    end = 0
    while (start := min(_seek(file, end, os.SEEK_DATA, size) for file in (source, copy))) < size:
        end = max(start + 1, *(_seek(file, start, os.SEEK_HOLE, size) for file in (source, copy)))
        for offset in range(start, end, _CHUNK_BYTES):
            check()
            chunk = os.pread(source, min(_CHUNK_BYTES, end - offset), offset)
            if chunk != os.pread(copy, len(chunk), offset) and os.pwrite(copy, chunk, offset) != len(chunk):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def update_metadata(source: int, copy: int, status: os.stat_result) -> None:
    """Give `copy` the extended attributes of `source`, and the owner, the mode and the times in `status`."""
    os.chown(copy, status.st_uid, status.st_gid)
    wanted = attributes(source)
    for name in attributes(copy).keys() - wanted.keys():  # also an ACL that the copy has inherited
        os.removexattr(copy, name)
    for name, value in wanted.items():
        os.setxattr(copy, name, value)
    os.chmod(copy, stat.S_IMODE(status.st_mode))
    os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))


def _seek(file: int, offset: int, whence: int, size: int) -> int:
    """Return the beginning of the next data or hole, but at most `size`."""
    try:
        return min(size, os.lseek(file, offset, whence))
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return size if whence == os.SEEK_DATA else offset
