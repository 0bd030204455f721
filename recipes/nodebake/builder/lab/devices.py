"""Keep a lab's machines away from the host's disks and other hardware.

A privileged pod can create any device file, so hiding /dev is not enough. cgroup v2 controls access with a BPF program:
see "Device controller" in the kernel's admin-guide/cgroup-v2, and RFC 9669 for the instructions. Root in a machine can
remove the program, so it prevents accidents, not attacks.
"""

import ctypes
import os
import struct
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.lab import cgroups
from nodebake.builder.lab.host import LabError

# From linux/bpf.h
_BLOCK = 1
_CHARACTER = 2
_MKNOD = 1
_LOAD_16, _LOAD_32, _SKIP_UNLESS_EQUAL, _MOVE, _EXIT = 0x69, 0x61, 0x55, 0xB7, 0x95
_PROG_LOAD = 5
_PROG_ATTACH = 8
_PROGRAM_TYPE = 15  # BPF_PROG_TYPE_CGROUP_DEVICE
_ATTACH_TYPE = 6  # BPF_CGROUP_DEVICE
_ALLOW_MULTI = 2  # the programs of systemd and runc then apply in addition, not instead
_SYS_BPF = 321  # on amd64
_LOOP = 7  # major number


class _Rule(NamedTuple):
    """A decision, and the fields of struct bpf_cgroup_dev_ctx to which it applies. None matches every value."""

    allows: bool
    kind: int | None = None
    access: int | None = None
    major: int | None = None
    minor: int | None = None


_FIELDS = ((_LOAD_16, 0), (_LOAD_16, 2), (_LOAD_32, 4), (_LOAD_32, 8))  # instruction and offset, in the order of _Rule
_RULES = (
    _Rule(True, _BLOCK, major=_LOOP),  # for layers. mount opens even a read-only loop device for writing
    *(_Rule(True, _CHARACTER, major=1, minor=minor) for minor in (3, 5, 7, 8, 9, 11)),  # from /dev/null to /dev/kmsg
    *(_Rule(True, _CHARACTER, major=major) for major in (5, 136)),  # terminals
    *(_Rule(True, _CHARACTER, major=10, minor=minor) for minor in (200, 229, 237)),  # tun, fuse, loop-control
    _Rule(False),
)


def restrict(run: str) -> None:
    """Restrict the devices of a run's control groups, until the groups are removed. Raise LabError if that fails."""
    loops = [_Rule(False, _BLOCK, major=_LOOP, minor=minor) for minor in _writable_loops()]
    rules = [_Rule(True, access=_MKNOD), *loops, *_RULES]  # runc copies all device files for a privileged pod
    code = b"".join(map(_compile, rules))
    buffer = ctypes.create_string_buffer(code)
    no_license = ctypes.create_string_buffer(1)
    addresses = map(ctypes.addressof, (buffer, no_license))
    folder = max(cgroups.folders(run), key=lambda folder: (folder / "cgroup.controllers").exists())
    with ExitStack() as stack:
        program = _bpf(_PROG_LOAD, struct.pack("IIQQ", _PROGRAM_TYPE, len(code) // 8, *addresses))
        stack.callback(os.close, program)
        group = os.open(folder, os.O_RDONLY)
        stack.callback(os.close, group)
        _bpf(_PROG_ATTACH, struct.pack("IIII", group, program, _ATTACH_TYPE, _ALLOW_MULTI))


def _writable_loops() -> list[int]:
    """Return the minor numbers of the loop devices that the host uses as disks."""
    minors = []
    for attached in Path("/sys/block").glob("loop*/loop"):
        with suppress(OSError):  # the device has just been removed
            if attached.with_name("ro").read_text() == "0\n":
                minors.append(int(attached.with_name("dev").read_text().partition(":")[2]))
    return minors


def _compile(rule: _Rule) -> bytes:
    """Return instructions that exit with the rule's decision if it applies. Register 1 points to the request."""
    instructions = [(_MOVE, 0x00, 0, int(rule.allows)), (_EXIT, 0x00, 0, 0)]  # opcode, registers, offset, constant
    for (load, offset), value in zip(_FIELDS, rule[1:], strict=True):
        if value is not None:
            instructions[:0] = [(load, 0x12, offset, 0), (_SKIP_UNLESS_EQUAL, 0x02, len(instructions), value)]
    return b"".join(struct.pack("BBhi", *instruction) for instruction in instructions)


def _bpf(command: int, attributes: bytes) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_BPF, command, attributes, len(attributes))
    if result < 0:
        raise LabError(
            f"cannot protect this host's disks from the lab: {os.strerror(ctypes.get_errno())}",
            remedy="use an amd64 host that is not a container, with cgroup v2 and CONFIG_CGROUP_BPF",
        )
    return result
