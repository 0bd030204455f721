"""Run a program that sees only the given files. sandboxed_restic.py starts this script.

A pod can replace a directory of its volume with a link at any moment, and a snapshot can name any path. Neither leads
anywhere if the root directory has nothing else. The script uses only the standard library, so that it starts quickly.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import sys
from collections.abc import Collection, Sequence
from pathlib import Path

# From linux/sched.h, linux/mount.h and linux/prctl.h
_NAMESPACES = 0x20000 | 0x8000000 | 0x20000000 | 0x40000000  # mounts, IPC, process IDs and network
_READ_ONLY = 1
_NO_SETUID_OR_DEVICES = 2 | 4
_REMOUNT = 32
_BIND = 4096
_ALL_PRIVATE = 16384 | 262144
_DETACH = 2
_SIGNAL_AT_PARENTS_END = 1
_HAS_CAPABILITY = 23
_DROP_CAPABILITY = 24
_NO_NEW_PRIVILEGES = 38

_ROOT = "/run"  # any directory: the mount is private
_TEMPORARY_FILES = b"size=1g,mode=0700"  # restic keeps each file there until its upload has finished
_LIBC = ctypes.CDLL(None, use_errno=True)


def isolate() -> None:
    """Return in a child process with new namespaces. The parent passes on its exit code, and takes it along if killed.

    The program unshare does the same, but Ubuntu's AppArmor profile for it can forbid the mounts of its children.
    """
    _call("unshare", _NAMESPACES)
    _call("mount", None, b"/", None, _ALL_PRIVATE, None)
    parent_has_ended, held_by_parent = os.pipe()
    if child := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        os._exit(code if code >= 0 else 128 - code)
    os.close(held_by_parent)
    _call("prctl", _SIGNAL_AT_PARENTS_END, signal.SIGKILL, 0, 0, 0)
    if select.select([parent_has_ended], [], [], 0)[0]:  # too early for the signal
        sys.exit(1)


def enter(mounts: Sequence[tuple[str, str, bool]]) -> None:
    """Replace the root directory. Each mount is a source, its place in the new root, and whether it is writable."""
    sources = [os.open(source, os.O_PATH) for source, _, _ in mounts]
    _call("mount", b"tmpfs", _ROOT.encode(), b"tmpfs", _NO_SETUID_OR_DEVICES, b"mode=0755")
    temporary = Path(_ROOT, "tmp")
    temporary.mkdir()
    _call("mount", b"tmpfs", bytes(temporary), b"tmpfs", _NO_SETUID_OR_DEVICES, _TEMPORARY_FILES)
    for descriptor, (_, place, is_writable) in zip(sources, mounts, strict=True):
        source = Path(f"/proc/self/fd/{descriptor}")
        target = Path(_ROOT + place)
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            target.mkdir()
        else:
            target.touch()
        _call("mount", bytes(source), bytes(target), None, _BIND, None)
        _restrict(bytes(target), is_writable=is_writable)
    os.chdir(_ROOT)
    _call("pivot_root", b".", b".")
    _call("umount2", b".", _DETACH)  # otherwise all disks of the node would stay busy
    os.chdir("/")
    _restrict(b"/", is_writable=False)


def keep_only(capabilities: Collection[int]) -> None:
    """Limit the capabilities that root has in the next program."""
    for capability in range(64):
        if capability not in capabilities and _LIBC.prctl(_HAS_CAPABILITY, ctypes.c_ulong(capability)) > 0:
            _call("prctl", _DROP_CAPABILITY, capability, 0, 0, 0)
    _call("prctl", _NO_NEW_PRIVILEGES, 1, 0, 0, 0)


def _restrict(mount_point: bytes, *, is_writable: bool) -> None:
    flags = _REMOUNT | _BIND | _NO_SETUID_OR_DEVICES | (0 if is_writable else _READ_ONLY)
    _call("mount", None, mount_point, None, flags, None)


def _call(function: str, *arguments: bytes | int | None) -> None:
    words = [ctypes.c_ulong(value) if isinstance(value, int) else value for value in arguments]
    if getattr(_LIBC, function)(*words):
        sys.exit(f"cannot create the sandbox: {function}{arguments}: {os.strerror(ctypes.get_errno())}")


if __name__ == "__main__":
    isolate()
    enter(json.loads(sys.argv[1]))
    keep_only(json.loads(sys.argv[2]))
    os.execv(sys.argv[3], sys.argv[3:])  # noqa: S606
