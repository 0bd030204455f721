"""Settings of a machine's operating system, merged from the cluster and from the node or pool."""

from __future__ import annotations

from dataclasses import dataclass, field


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
    """

    files: tuple[OperatorFile, ...] = ()
    sysctls: tuple[tuple[str, str], ...] = ()
    kernel_modules: tuple[str, ...] = ()
    trusted_cas: tuple[bytes, ...] = ()
    disks: tuple[DataDisk, ...] = ()
