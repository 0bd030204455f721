"""Linux's interface to the project quotas of XFS: quotactl_fd(2), ioctl_xfs_fsgetxattr(2) and linux/dqblk_xfs.h."""

from __future__ import annotations

import ctypes
import fcntl
import os
import struct
from typing import NamedTuple

_QUOTACTL_FD = 443  # on all architectures, since Linux 5.14
_GET_QUOTA = 0x580302  # each is a command, followed by the type PRJQUOTA
_SET_LIMIT = 0x580402
_GET_STATE = 0x580502
_STATE = struct.Struct("2xH76x")  # fs_quota_stat: the flags
_ENFORCES_PROJECTS = 1 << 5
_QUOTA = struct.Struct("bbHIQ24xQQ56x")  # fs_disk_quota: version, type, fields, ID, hard limit, blocks, inodes
_VERSION = 1
_PROJECT_TYPE = 2
_HARD_LIMIT_FIELD = 1 << 3
_BLOCK_BYTES = 512

_GET_ATTRIBUTES = 0x801C581F
_SET_ATTRIBUTES = 0x401C5820
_ATTRIBUTES = struct.Struct("I8sI12s")  # fsxattr: the flags, other fields, the project, other fields
_INHERITS = 0x200
_LIBC = ctypes.CDLL(None, use_errno=True)


class Quota(NamedTuple):
    """A project's limit in bytes, or 0 for none, its used bytes, and the number of its files."""

    limit: int = 0
    used: int = 0
    files: int = 0


def enforces_limits(file: int) -> bool:
    """Return whether the file system of an open file enforces project quotas."""
    try:
        return bool(_STATE.unpack(_quotactl(file, _GET_STATE, 0, bytes(_STATE.size)))[0] & _ENFORCES_PROJECTS)
    except OSError:  # the kernel or the file system has no quotas
        return False


def quota(file: int, project: int) -> Quota:
    """Return a project's quota on the file system of an open file."""
    try:
        *_, limit, blocks, files = _QUOTA.unpack(_quotactl(file, _GET_QUOTA, project, bytes(_QUOTA.size)))
    except FileNotFoundError:  # the project has neither files nor a limit
        return Quota()
    return Quota(limit * _BLOCK_BYTES, blocks * _BLOCK_BYTES, files)


def set_limit(file: int, project: int, size: int) -> None:
    """Limit a project to `size` bytes. 0 removes the limit."""
    blocks = (size + _BLOCK_BYTES - 1) // _BLOCK_BYTES
    _quotactl(file, _SET_LIMIT, project, _QUOTA.pack(_VERSION, _PROJECT_TYPE, _HARD_LIMIT_FIELD, project, blocks, 0, 0))


def passes_project_on(directory: int) -> bool:
    """Return whether new entries of an open directory get its project."""
    return bool(_ATTRIBUTES.unpack(_attributes(directory))[0] & _INHERITS)


def set_project(file: int, project: int, *, passes_on: bool) -> None:
    """Put an open file or directory into a project. Only a directory can pass its project on."""
    old = _attributes(file)
    flags, before, _, after = _ATTRIBUTES.unpack(old)
    new = _ATTRIBUTES.pack(flags | _INHERITS if passes_on else flags & ~_INHERITS, before, project, after)
    if new != old:
        fcntl.ioctl(file, _SET_ATTRIBUTES, new)


def _attributes(file: int) -> bytes:
    return fcntl.ioctl(file, _GET_ATTRIBUTES, bytes(_ATTRIBUTES.size))


def _quotactl(file: int, command: int, project: int, data: bytes) -> bytes:
    buffer = ctypes.create_string_buffer(data, len(data))
    if _LIBC.syscall(*map(ctypes.c_long, (_QUOTACTL_FD, file, command, project)), buffer):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return buffer.raw
