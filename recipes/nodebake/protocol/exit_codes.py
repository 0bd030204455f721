"""The exit codes of the agent. The shell program first-boot uses the same numbers."""

from __future__ import annotations

from enum import IntEnum


class ExitCode(IntEnum):
    """An exit code. Codes from 64 on say why first boot has stopped. Those up to 78 follow sysexits.h."""

    OK = 0
    FAILURE = 1  # also: the machine is not healthy
    USAGE = 2
    FIRST_BOOT_USAGE = 64
    CORRUPT_ARTIFACT = 65
    NO_MEDIA = 66
    BAD_SIGNATURE = 67
    MISSING_PROGRAM = 69
    DISK_ERROR = 73
    UNREADABLE_MEDIA = 74
    NOT_ROOT = 77
    WRONG_MAC_ADDRESS = 80
    WRONG_SERIAL_NUMBER = 81
    MISSING_IP_ADDRESS = 82
    WRONG_ARCHITECTURE = 83
    SYSTEMD_ERROR = 84
    CLOCK_BEHIND = 85
    ARTIFACT_EXPIRED = 86
    FOREIGN_ETCD_DATA = 87
    LOW_DISK_SPACE = 88
    LOW_MEMORY = 89
    SWAP_ON = 90
    PORT_IN_USE = 91
    USER_IN_USE = 92
    MISSING_KERNEL_MODULE = 94
    MISSING_CGROUP_CONTROLLER = 95
    WRONG_NODE_NAME = 96
    APPARMOR_OFF = 97
    UNSAFE_VERSION = 98
    NETWORK_CHANGE = 99
    UNUSABLE_DISK = 100
    UNENCRYPTED_DISK = 101
    REFUSED_GENERATION = 102
    UNCONFIRMED_ADOPTION = 103
    UNKNOWN_FORMAT = 104
    NETWORK_FAULT = 105


FIRST_BOOT_REASONS = {
    ExitCode.FIRST_BOOT_USAGE: "usage error",
    ExitCode.CORRUPT_ARTIFACT: "the artifact was changed since the build, or is not from Nodebake",
    ExitCode.NO_MEDIA: "no ISO, or no payload. A partial download is kept",
    ExitCode.BAD_SIGNATURE: "invalid signature, or the key of another cluster",
    ExitCode.MISSING_PROGRAM: "the machine lacks a program",
    ExitCode.DISK_ERROR: "the disk fails or is full",
    ExitCode.UNREADABLE_MEDIA: "the ISO cannot be read",
    ExitCode.NOT_ROOT: "not root",
    ExitCode.WRONG_MAC_ADDRESS: "no network interface with this MAC address",
    ExitCode.WRONG_SERIAL_NUMBER: "wrong serial number",
    ExitCode.MISSING_IP_ADDRESS: "the machine does not have its IP address",
    ExitCode.WRONG_ARCHITECTURE: "wrong architecture",
    ExitCode.SYSTEMD_ERROR: "systemd is not running, or refuses an operation",
    ExitCode.CLOCK_BEHIND: "the clock is earlier than the build",
    ExitCode.ARTIFACT_EXPIRED: "`installBy` has passed",
    ExitCode.FOREIGN_ETCD_DATA: "etcd data from another machine or cluster",
    ExitCode.LOW_DISK_SPACE: "not enough disk space",
    ExitCode.LOW_MEMORY: "not enough memory: control plane 1700 MiB, worker 900, others 400",
    ExitCode.SWAP_ON: "swap is on",
    ExitCode.PORT_IN_USE: "a port is in use",
    ExitCode.USER_IN_USE: "a user name or ID is in use, or an account cannot be changed",
    ExitCode.MISSING_KERNEL_MODULE: "the kernel lacks a module, or refuses a parameter",
    ExitCode.MISSING_CGROUP_CONTROLLER: "the kernel lacks a cgroup controller",
    ExitCode.WRONG_NODE_NAME: "the machine is a node with another name",
    ExitCode.APPARMOR_OFF: "AppArmor is disabled in the kernel",
    ExitCode.UNSAFE_VERSION: "an older or a skipped minor version of Kubernetes or etcd",
    ExitCode.NETWORK_CHANGE: "the new network settings cut the machine off, or it has no netplan",
    ExitCode.UNUSABLE_DISK: "a data disk is missing, is not empty, or cannot be unlocked",
    ExitCode.UNENCRYPTED_DISK: "the cluster has `diskEncryption`, but the machine's own Linux is not encrypted",
    ExitCode.REFUSED_GENERATION: "a fork, an older generation, revoked credentials, or a changed fixed setting",
    ExitCode.UNCONFIRMED_ADOPTION: "the artifact was built with `after=`, and nobody has confirmed it",
    ExitCode.UNKNOWN_FORMAT: "the artifact is correctly signed, but needs a newer Nodebake",
    ExitCode.NETWORK_FAULT: "a taken address, swapped cables, or a switch without jumbo frames",
}
