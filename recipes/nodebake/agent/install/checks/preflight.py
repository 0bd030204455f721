"""Check that a machine can run an artifact, before the installation. The checks change nothing."""

from __future__ import annotations

import grp
import logging
import pwd
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts.installer_settings import needed_memory_mib
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.daemons import DAEMONS
from nodebake.protocol.updates import rotation

from ...host import data_disks, identity
from ...host.system import System, run
from ...status import apparmor
from ..artifact import Artifact

log = logging.getLogger(__name__)

_KUBELET = "kubelet.service"
# What the operating system has to have: program -> the unit that needs it, or "" if every machine needs it.
# recipes/docs/install.md lists their packages for operators.
PROGRAMS = {
    "systemctl": "",
    "systemd-sysusers": "",
    "systemd-tmpfiles": "",
    "openssl": "",
    "modprobe": "",
    "sudo": "",
    "mount": _KUBELET,
    "mkfs.ext4": _KUBELET,
    "apparmor_parser": _KUBELET,
}
_DEBIAN_PACKAGES = {"modprobe": "kmod", "mkfs.ext4": "e2fsprogs", "apparmor_parser": "apparmor"}
_SEARCH_PATH = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
_TCP_LISTEN = "0A"  # the state of a listening socket in /proc/net/tcp


def check(system: System, artifact: Artifact, *, is_new: bool, is_update: bool = False) -> None:
    """Check that the machine can run the artifact.

    Args:
        system: The machine.
        artifact: The artifact to install.
        is_new: True if the machine has no files of this cluster yet. Otherwise its own services may be running.
        is_update: True if an update has already compared the artifact's keys with the cluster's.

    Raises:
        InstallError: The machine does not meet a requirement.
    """
    sources = artifact.files()
    machine = identity.identity(artifact.node_files)
    units = artifact.units()
    _check_systemd(system)
    _check_programs(system, units)
    _check_dbus(system)
    _check_node_name(system, machine.node)
    _check_memory(system, machine.role)
    if identity.environment(artifact.node_files)["SWAP"] == "refuse":
        _check_swap(system)
    if "DISK_ENCRYPTION" in identity.environment(artifact.node_files):
        _check_encryption(system, artifact.node_files, is_new=is_new)
    _check_users(sources[paths.SYSTEM_USERS])
    if not system.exists("/run/systemd/container"):  # a container uses the kernel of its host
        for modules in sorted(sources.keys() & {paths.KERNEL_MODULES, paths.EXTRA_KERNEL_MODULES}):
            _check_kernel_modules(system, sources[modules])
        if _KUBELET in units:
            _check_cgroup_controllers(system)
            _check_apparmor(system)
    if "etcd.service" in units:
        _check_etcd_data(system, machine)
    if paths.KEY_STATE in sources:
        _check_key_rotation(system, artifact, is_update=is_update)
    if is_new:
        _check_ports(system, units)


def etcd_data_owner(machine: identity.Machine) -> str:
    """Return the content of paths.ETCD_DATA_OWNER for a machine."""
    return f"{machine.cluster_id} {machine.node}\n"


def unmet(code: ExitCode, reason: str, remedy: str) -> InstallError:
    """Return the error for a requirement that the machine does not meet."""
    return InstallError(code, f"cannot install the artifact (ISO or node.tar): {reason}", remedy)


def _check_systemd(system: System) -> None:
    if not system.exists("/run/systemd/system"):
        raise unmet(
            ExitCode.SYSTEMD_ERROR,
            "systemd is not running",
            "boot this machine from its disk. The installation cannot run in a chroot",
        )


def _check_dbus(system: System) -> None:
    if not system.exists("/run/dbus/system_bus_socket"):
        raise unmet(
            ExitCode.MISSING_PROGRAM,
            "D-Bus is not running",
            "install D-Bus on this machine, and reboot. On Debian: apt install dbus",
        )


def _check_programs(system: System, units: list[str]) -> None:
    search_path = ":".join(str(system.path(folder)) for folder in _SEARCH_PATH)
    for program, unit in PROGRAMS.items():
        is_needed = not unit or unit in units
        if is_needed and shutil.which(program, path=search_path) is None:
            package = _DEBIAN_PACKAGES.get(program, program)
            raise unmet(
                ExitCode.MISSING_PROGRAM,
                f"this machine lacks the program {program}",
                f"install the package that contains {program} on this machine. On Debian: apt install {package}",
            )


def _check_node_name(system: System, name: str) -> None:
    """Refuse another name, because a kubelet keeps its certificate, which contains the node's name."""
    if not system.exists(paths.KUBELET_CERTIFICATE):
        return
    installed_name = identity.identity(system).node or name
    if installed_name != name:
        raise unmet(
            ExitCode.WRONG_NODE_NAME,
            f"this machine is the node {installed_name}, but the artifact is for {name}",
            f"use the ISO or node.tar of {installed_name}. To rename the machine, reinstall its operating system first",
        )


def memory_mib(system: System) -> int:
    """Return the size of the machine's memory."""
    match = re.search(r"^MemTotal:\s+(\d+) kB", system.text("/proc/meminfo") or "", re.MULTILINE)
    return int(match[1]) // 1024 if match else 0


def _check_memory(system: System, role: str) -> None:
    total_mib = memory_mib(system)
    needed_mib = needed_memory_mib(role)
    if total_mib < needed_mib:
        raise unmet(
            ExitCode.LOW_MEMORY,
            f"this machine has {total_mib} MiB of memory, but the role {role} needs {needed_mib} MiB",
            "add memory to this machine",
        )


def _check_swap(system: System) -> None:
    devices = [line.split()[0] for line in (system.text("/proc/swaps") or "").splitlines()[1:]]
    if devices:
        raise unmet(
            ExitCode.SWAP_ON,
            f"swap is on: {' '.join(devices)}",
            "run swapoff -a on this machine, and remove the swap from /etc/fstab."
            " Or set 'operatingSystem.swap: off' in the cluster file, and build again on the build host: doit",
        )


def _check_encryption(system: System, node_files: System, *, is_new: bool) -> None:
    """Refuse a new machine without dm-crypt. A running machine must take updates until it is installed again."""
    devices = {}
    for folder in ("/", "/var/lib"):
        source = run(["findmnt", "--noheadings", "--nofsroot", "-o", "SOURCE", "--target", str(system.path(folder))])
        devices[folder] = source.text.strip()
    if not system.exists(paths.RECOVERY_KEY):  # with that key, filesystems/disks.py encrypts the disks
        devices |= {disk.mount_point: disk.device for disk in data_disks.listed(node_files)}
    for folder, device in devices.items():
        layers = run(["lsblk", "--noheadings", "--inverse", "--raw", "-o", "TYPE", device])
        if "crypt" in layers.text.split():
            continue
        reason = f"the cluster has diskEncryption, but {folder} is not encrypted"
        if is_new and not system.exists("/run/systemd/container"):
            remedy = "let the ISO install this machine on an empty disk, or install your own Linux with LUKS"
            raise unmet(ExitCode.UNENCRYPTED_DISK, reason, remedy)
        log.warning("%s", reason)


def _check_users(sysusers_file: Path) -> None:
    """Refuse conflicts with the daemons' users and groups. Their IDs are fixed, because archives store IDs."""
    users = [(user.pw_name, user.pw_uid) for user in pwd.getpwall()]
    groups = [(group.gr_name, group.gr_gid) for group in grp.getgrall()]
    for name, number in re.findall(r"^u (\S+) (\d+):", sysusers_file.read_text(), re.MULTILINE):
        _check_id(name, int(number), "passwd", users)
        _check_id(name, int(number), "group", groups)


def _check_id(name: str, number: int, database: str, entries: list[tuple[str, int]]) -> None:
    for entry_name, entry_number in entries:
        if entry_number == number and entry_name != name:
            conflict = f"ID {number} belongs to '{entry_name}'"
        elif entry_name == name and entry_number != number:
            conflict = f"'{name}' already has ID {entry_number}"
        else:
            continue
        raise unmet(
            ExitCode.USER_IN_USE,
            f"the system account '{name}' needs ID {number} in /etc/{database}, but {conflict}",
            f"remove or renumber the conflicting entry on this machine. To see it: getent {database} {number} {name}",
        )


def _check_kernel_modules(system: System, modules_file: Path) -> None:
    kernel = (system.text("/proc/sys/kernel/osrelease") or "").strip()
    available = ""
    for name in ("modules.dep", "modules.builtin"):
        available += system.text(f"/lib/modules/{kernel}/{name}", 16 << 20) or ""
    available = available.replace("-", "_")
    for line in modules_file.read_text().splitlines():
        module = line.strip()
        if not module or module.startswith("#"):
            continue
        name = module.replace("-", "_")  # the module nvme_tcp is in the file nvme-tcp.ko
        if not system.exists(f"/sys/module/{name}") and f"/{name}.ko" not in available:
            raise unmet(
                ExitCode.MISSING_KERNEL_MODULE,
                f"the kernel {kernel} has no module {module}",
                "install the distribution's full kernel on this machine, and reboot",
            )


def _check_cgroup_controllers(system: System) -> None:
    """Refuse a kernel whose command line turns off a control group controller that the kubelet needs."""
    enabled = (system.text("/sys/fs/cgroup/cgroup.controllers") or "").split()
    for controller in ("cpu", "cpuset", "memory", "pids"):
        if controller not in enabled:
            raise unmet(
                ExitCode.MISSING_CGROUP_CONTROLLER,
                f"the cgroup controller {controller} is disabled in the kernel, and the kubelet needs it",
                "remove cgroup_disable= and systemd.unified_cgroup_hierarchy= from the kernel command line, and"
                " reboot this machine",
            )


def _check_apparmor(system: System) -> None:
    """Refuse a kernel without AppArmor, because containerd would silently start containers unconfined."""
    if not apparmor.is_enabled(system):
        command_line = (system.text("/proc/cmdline") or "").strip()
        raise unmet(
            ExitCode.APPARMOR_OFF,
            "AppArmor is disabled in the kernel, so containers would run unconfined",
            f"remove apparmor=, lsm= and security= from the kernel command line ({command_line}),"
            " and reboot this machine",
        )


def _check_key_rotation(system: System, artifact: Artifact, *, is_update: bool) -> None:
    """Keep a working machine in the order of the rounds. A control plane never returns to older keys."""
    try:
        installed_state = rotation.read(system.path(paths.KEY_STATE))
    except (OSError, ValueError, TypeError):
        return  # a new machine, or a machine that the artifact repairs
    refusal = rotation.read(artifact.files()[paths.KEY_STATE]).refusal(installed_state)
    is_in_service = system.exists(paths.INSTALLED) and not system.exists(paths.BEHIND)
    is_control_plane = identity.identity(artifact.node_files).role == "control-plane"
    is_forbidden = is_control_plane and isinstance(refusal, rotation.OutdatedKeysError)
    if is_forbidden or (refusal and is_in_service and not is_update):
        raise unmet(
            ExitCode.BAD_SIGNATURE,
            "the artifact was built for a different key rotation round than this machine is in."
            " Its keys would lock other machines out of the cluster",
            "run `sudo nodebake update BUNDLE` on a control plane, or build the artifact for the cluster's current"
            f" round. See {paths.RUNBOOK}/rotate-keys.md",
        )


def _check_etcd_data(system: System, machine: identity.Machine) -> None:
    """Refuse data of another machine or cluster, because etcd would start with that data."""
    recorded_owner = system.text(paths.ETCD_DATA_OWNER)
    installed_owner = etcd_data_owner(identity.identity(system))  # in case the record is damaged
    if system.exists(paths.ETCD_MEMBER_DATA) and etcd_data_owner(machine) not in (recorded_owner, installed_owner):
        raise unmet(
            ExitCode.FOREIGN_ETCD_DATA,
            f"{paths.ETCD_DATA} contains data from another machine or cluster",
            f"if nobody needs this data, delete it on this machine: rm -rf {paths.ETCD_MEMBER_DATA}."
            " Otherwise install on another disk",
        )


def _check_ports(system: System, units: list[str]) -> None:
    used_ports = set(listening_ports(system))
    for daemon in DAEMONS:
        for port in (daemon.port, *daemon.other_ports):
            if daemon.unit in units and port in used_ports:
                raise unmet(
                    ExitCode.PORT_IN_USE,
                    f"{daemon.name} needs port {port}, but another program is listening on that port",
                    f"stop and disable the other program. To find it on this machine: ss -tlnp 'sport = :{port}'",
                )


def listening_ports(system: System) -> Iterator[int]:
    """Yield the TCP ports on which a program listens."""
    for table in ("tcp", "tcp6"):
        for line in (system.text(f"/proc/net/{table}") or "").splitlines()[1:]:
            _, local_address, _, state, *_ = line.split()
            if state == _TCP_LISTEN:
                yield int(local_address.rpartition(":")[2], 16)
