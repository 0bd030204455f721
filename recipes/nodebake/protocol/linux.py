"""Parts of Linux that the standard library lacks if Python was compiled for an old C library, as portable builds are.

Each function raises OSError if the kernel refuses the call.
"""

from __future__ import annotations

import ctypes
import os
from io import FileIO

TCP_NOTSENT_LOWAT = 25  # from linux/tcp.h

_LIBC = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC = 1
# These numbers are the same on all architectures. The C library has functions for them only from glibc 2.36 on.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434


def memory_file(content: bytes = b"") -> FileIO:
    """Return a file that is on no disk, and that even a killed process does not leave behind."""
    file = FileIO(_checked(_LIBC.memfd_create(b"nodebake", _MFD_CLOEXEC)), "r+")
    os.pwrite(file.fileno(), content, 0)
    return file


def open_process(pid: int) -> FileIO:
    """Return a descriptor of a process, which becomes readable when the process ends."""
    return FileIO(_system_call(_SYS_PIDFD_OPEN, pid, 0))


def send_signal(process: FileIO, number: int) -> None:
    """Send a signal to a process from open_process(). It never reaches a later process with the same ID."""
    _system_call(_SYS_PIDFD_SEND_SIGNAL, process.fileno(), number, 0, 0)


def copy_file_range(source: int, out: int, length: int, source_offset: int, out_offset: int) -> int:
    """Let the kernel copy or share at most `length` bytes, which must be below 2 GiB. Return their number."""
    start, to = (ctypes.byref(ctypes.c_int64(offset)) for offset in (source_offset, out_offset))
    return _checked(_LIBC.copy_file_range(source, start, out, to, ctypes.c_size_t(length), 0))


def _system_call(*words: int) -> int:
    return _checked(_LIBC.syscall(*map(ctypes.c_long, words)))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
