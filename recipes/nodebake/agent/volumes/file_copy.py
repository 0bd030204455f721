"""Copy the data and the metadata of one open file to another, with as little work as the file system allows."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import stat
import struct
from collections.abc import Callable

from .scan import attributes

_FICLONERANGE = 0x4020940D  # ioctl_ficlonerange(2)
_PIECE_BYTES = 64 << 20  # at most 16,384 extents
_WRITE_AND_WAIT = 7  # all flags of sync_file_range(2)
_CHUNK_BYTES = 1 << 17  # two chunks fit into the processor's cache
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


def share_data(source: int, copy: int, status: os.stat_result, check: Callable[[], None]) -> None:
    """Let `copy` share the blocks of `source`, whose earlier status is `status`.

    The kernel blocks all writes to `source` while it works, for a time that grows with the number of extents. So the
    file is shared in pieces, and `check` is called for each piece. XFS skips the extents that `copy` shares already, so
    updating a clone of a fragmented file is many times faster than making a new one.
    """
    size = status.st_size
    if size > _PIECE_BYTES:
        _write_back(source)  # at once, and without blocking the writers
    os.ftruncate(copy, size)
    end = 0
    while (data := _next_data(source, copy, end, size)) < size:
        check()
        start = data - data % _PIECE_BYTES
        end = start + _PIECE_BYTES
        try:
            share_range(source, copy, start, _PIECE_BYTES if end < size else 0)
        except OSError as error:
            current = os.fstat(source)
            if error.errno != errno.EINVAL or (current.st_size, current.st_ctime_ns) == (size, status.st_ctime_ns):
                raise
            return  # the file was truncated, so the next update copies it again


def share_range(source: int, copy: int, start: int, length: int) -> None:
    """Share blocks, as XFS can. Length 0 means the rest of the file. The kernel first writes the dirty pages back."""
    fcntl.ioctl(copy, _FICLONERANGE, struct.pack("qQQQ", source, start, length, start))


def update_data(source: int, copy: int, size: int, check: Callable[[], None]) -> None:
    """Write those chunks to `copy` that differ from the first `size` bytes of `source`. Holes stay holes.

    Comparing is faster than writing, and leaves few dirty pages. `check` is called for each chunk.
    """
    _write_back(source)
    os.ftruncate(copy, size)
    end = 0
    while (start := _next_data(source, copy, end, size)) < size:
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


def _write_back(file: int) -> None:
    """Write the dirty pages, so that the next write through mmap changes the ctime. fdatasync would take longer."""
    if _LIBC.sync_file_range(file, 0, 0, _WRITE_AND_WAIT):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _next_data(source: int, copy: int, offset: int, size: int) -> int:
    """Return the next offset at which either file has data, or `size`. The source may have got a hole."""
    return min(_seek(file, offset, os.SEEK_DATA, size) for file in (source, copy))


def _seek(file: int, offset: int, whence: int, size: int) -> int:
    """Return the beginning of the next data or hole, but at most `size`."""
    try:
        return min(size, os.lseek(file, offset, whence))
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return size if whence == os.SEEK_DATA else offset
