"""Settings of a machine's operating system, merged from the cluster and from the node or pool."""

import re
from dataclasses import dataclass, field

UNIT_FOLDER = "/etc/systemd/system"


@dataclass(frozen=True, slots=True)
class OperatorFile:
    """A file that the operator puts on machines. It belongs to root.

    Attributes:
        path: Absolute path on the machine.
        data: The content.
        mode: The permission bits.
        restart: Units that restart when the file is added, changed or removed. The names have their suffix.
    """

    path: str
    data: bytes = field(repr=False)
    mode: int = 0o644
    restart: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DataDisk:
    """A whole disk that gets one file system.

    Attributes:
        device: Path of the block device on the machine.
        filesystem: "ext4" or "xfs".
        mount_point: Absolute path on the machine.
    """

    device: str
    filesystem: str
    mount_point: str


@dataclass(frozen=True, slots=True)
class MachineSettings:
    """The settings that all machines of one node or pool share.

    Attributes:
        files: The operator's files.
        sysctls: Name and value of kernel parameters, sorted by name.
        kernel_modules: Names of the modules to load, in order.
        trusted_cas: One PEM certificate each.
        disks: The disks to format and mount.
        units: The systemd units to enable, with their suffix.
        kernel_args: Arguments for the kernel's command line, in order.
    """

    files: tuple[OperatorFile, ...] = ()
    sysctls: tuple[tuple[str, str], ...] = ()
    kernel_modules: tuple[str, ...] = ()
    trusted_cas: tuple[bytes, ...] = ()
    disks: tuple[DataDisk, ...] = ()
    units: tuple[str, ...] = ()
    kernel_args: tuple[str, ...] = ()

    def files_of(self, unit: str) -> list[OperatorFile]:
        """Return the operator's unit files and drop-ins for a unit."""
        names = {f"{UNIT_FOLDER}/{name}" for name in unit_file_names(unit)}
        return [file for file in self.files if re.sub(r"\.d/[^/]+\.conf$", "", file.path) in names]

    def defines(self, unit: str) -> bool:
        """Return whether the operator's files have the unit itself, and not only drop-ins."""
        return any(not file.path.endswith(".conf") for file in self.files_of(unit))


def unit_file_names(unit: str) -> tuple[str, str]:
    """Return the unit's name and that of its template: a@b.service and a@.service. Other units have one name twice."""
    return unit, re.sub(r"@.*\.", "@.", unit)


def can_be_enabled(unit_file: bytes) -> bool:
    """Return whether enabling a unit makes systemd start something: see [Install] in systemd.unit(5)."""
    section = unit_file.partition(b"[Install]")[2].partition(b"\n[")[0]
    return bool(re.search(rb"(?m)^\s*(Wanted|Required|Upheld)By *= *\S", section))
