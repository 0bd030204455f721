"""Check that a machine can run an artifact. The checks change nothing.

first-boot has already compared the machine's identity with the artifact: network cards, serial number, addresses,
architecture and clock.
"""

from __future__ import annotations

import grp
import pwd
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from ..host import identity
from ..host.system import System
from ..protocol import paths, rotation
from ..protocol.daemons import DAEMONS
from ..protocol.errors import InstallError
from ..protocol.exit_codes import ExitCode
from ..protocol.paths import ETCD_DATA_OWNER
from .artifact import Artifact

# What the operating system has to have: program -> where it is needed. The runbook lists it for operators.
PROGRAMS = {
    "systemctl": "",
    "systemd-sysusers": "",
    "systemd-tmpfiles": "",
    "openssl": "",
    "modprobe": "",
    "sudo": "",
    "mount": "kubelet.service",
    "mkfs.ext4": "kubelet.service",
    "apparmor_parser": "kubelet.service",
}
_PACKAGES = {"modprobe": "kmod", "mkfs.ext4": "e2fsprogs", "apparmor_parser": "apparmor"}  # on Debian
_MEMORY = {"control-plane": 1700, "worker": 900}  # MiB
_LEAST_MEMORY = 400  # MiB
_SEARCH = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
_CONTAINER = "/run/systemd/container"  # a container uses the kernel of its host
KUBELET = "kubelet.service"


def check(system: System, artifact: Artifact, *, is_new: bool) -> None:
    """Raise InstallError if the machine cannot run the artifact.

    is_new: whether the machine has no files of this cluster yet. Otherwise its own services may be running.
    """
    files = artifact.files()
    machine = identity.identity(artifact.node_files)
    units = artifact.units()
    if not system.exists("/run/systemd/system"):
        raise InstallError(ExitCode.SYSTEMD_ERROR, "systemd is not running", "start this machine from its disk")
    _check_programs(system, units)
    if not system.exists("/run/dbus/system_bus_socket"):
        raise InstallError(
            ExitCode.MISSING_PROGRAM, "D-Bus is not running", "install it, and restart. On Debian: apt install dbus"
        )
    _check_name(system, machine.node)
    _check_memory(system, machine.role)
    if identity.environment(artifact.node_files)["SWAP"] == "refuse":
        _check_swap(system)
    _check_users(files["/etc/sysusers.d/nodebake.conf"].read_text())
    if not system.exists(_CONTAINER):
        if "/etc/modules-load.d/nodebake.conf" in files:
            _check_modules(system, files["/etc/modules-load.d/nodebake.conf"].read_text())
        if KUBELET in units:
            _check_controllers(system)
            _check_apparmor(system)
    if "etcd.service" in units:
        _check_etcd(system, machine)
    if paths.KEY_STATE in files:
        _check_keys(system, files[paths.KEY_STATE])
    if is_new:
        _check_ports(system, units)


def owner(machine: identity.Machine) -> str:
    """Return what ETCD_OF contains for a machine."""
    return f"{machine.cluster_id} {machine.node}\n"


def _check_programs(system: System, units: list[str]) -> None:
    search = ":".join(str(system.path(folder)) for folder in _SEARCH)
    for name, unit in PROGRAMS.items():
        if (not unit or unit in units) and shutil.which(name, path=search) is None:
            raise InstallError(
                ExitCode.MISSING_PROGRAM,
                f"this machine lacks the program {name}",
                f"install the package that contains {name}, for example "
                f"on Debian: apt install {_PACKAGES.get(name, name)}",
            )


def _check_name(system: System, name: str) -> None:
    """A kubelet keeps its certificate, which contains the node's name. So the name cannot change."""
    if not system.exists("/var/lib/kubelet/pki/kubelet-client-current.pem"):
        return
    installed = identity.identity(system).node or name
    if installed != name:
        raise InstallError(
            ExitCode.WRONG_NODE_NAME,
            f"this machine is the node {installed}, but the artifact is for {name}",
            f"use the artifact of {installed}. To rename the machine, install it again on an empty disk",
        )


def _check_memory(system: System, role: str) -> None:
    match = re.search(r"^MemTotal:\s+(\d+) kB", system.text("/proc/meminfo") or "", re.MULTILINE)
    present = int(match[1]) // 1024 if match else 0
    needed = _MEMORY.get(role, _LEAST_MEMORY)
    if present < needed:
        raise InstallError(
            ExitCode.LOW_MEMORY,
            f"this machine has {present} MiB of memory, but the role {role} needs {needed} MiB",
            "add memory",
        )


def _check_swap(system: System) -> None:
    used = [line.split()[0] for line in (system.text("/proc/swaps") or "").splitlines()[1:]]
    if used:
        raise InstallError(
            ExitCode.SWAP_ON,
            f"swap is on: {' '.join(used)}",
            "turn it off: swapoff -a, and remove it from /etc/fstab. Or set 'swap: off' in the cluster file, and build"
            " again",
        )


def _check_users(configuration: str) -> None:
    """The IDs of users and groups are fixed, because archives store IDs. configuration: for systemd-sysusers"""
    users = [(user.pw_name, user.pw_uid) for user in pwd.getpwall()]
    groups = [(group.gr_name, group.gr_gid) for group in grp.getgrall()]
    for name, text in re.findall(r"^u (\S+) (\d+):", configuration, re.MULTILINE):
        for kind, entries in (("passwd", users), ("group", groups)):
            holders = [other for other, number in entries if number == int(text) and other != name]
            numbers = [number for other, number in entries if other == name and number != int(text)]
            if holders or numbers:
                raise InstallError(
                    ExitCode.USER_IN_USE,
                    f"{name} needs ID {text} in /etc/{kind}, but {text} is '{holders[0] if holders else 'free'}' and"
                    f" {name} has '{numbers[0] if numbers else 'none'}'",
                    f"remove or renumber the other entry: getent {kind} {text} {name}",
                )


def _check_modules(system: System, configuration: str) -> None:
    release = (system.text("/proc/sys/kernel/osrelease") or "").strip()
    folder = f"/lib/modules/{release}"
    modules = "".join(system.text(f"{folder}/{name}", 16 << 20) or "" for name in ("modules.dep", "modules.builtin"))
    for module in (line.strip() for line in configuration.splitlines()):
        is_missing = not system.exists(f"/sys/module/{module}") and f"/{module}.ko" not in modules
        if module and not module.startswith("#") and is_missing:
            problem = f"the kernel {release} has no module {module}"
            raise InstallError(
                ExitCode.MISSING_KERNEL_MODULE, problem, "install the distribution's full kernel, and restart"
            )


def _check_controllers(system: System) -> None:
    """The kubelet needs these control group controllers. The kernel's command line can turn them off."""
    present = (system.text("/sys/fs/cgroup/cgroup.controllers") or "").split()
    for controller in ("cpu", "cpuset", "memory", "pids"):
        if controller not in present:
            raise InstallError(
                ExitCode.MISSING_CGROUP_CONTROLLER,
                f"the control group controller {controller} is off in the kernel",
                "remove cgroup_disable= and systemd.unified_cgroup_hierarchy= from the kernel's command line, and"
                " restart",
            )


def _check_apparmor(system: System) -> None:
    """Without AppArmor, containerd starts containers unconfined, and does not report it."""
    if (system.text("/sys/module/apparmor/parameters/enabled") or "").strip() != "Y":
        line = (system.text("/proc/cmdline") or "").strip()
        raise InstallError(
            ExitCode.APPARMOR_OFF,
            "AppArmor is off in the kernel: containers would run unconfined",
            f"remove apparmor=, lsm= and security= from the kernel's command line ({line}), and restart",
        )


def _check_keys(system: System, file: Path) -> None:
    try:
        installed = rotation.read(system.path(paths.KEY_STATE))
    except (OSError, ValueError, TypeError):
        return  # a new machine, or one that the artifact repairs
    if rotation.read(file).refusal(installed):
        raise InstallError(
            ExitCode.BAD_SIGNATURE,
            "the artifact is from another round of replacing the cluster's keys, and would lock machines out",
            "use an update, or build for the cluster's round: /opt/nodebake/runbook/replace-the-clusters-keys.md",
        )


def _check_etcd(system: System, machine: identity.Machine) -> None:
    """Refuse data of another machine or cluster, because etcd would start with it."""
    owners = (system.text(ETCD_DATA_OWNER), owner(identity.identity(system)))  # one of the two files may be damaged
    if system.exists("/var/lib/etcd/member") and owner(machine) not in owners:
        raise InstallError(
            ExitCode.FOREIGN_ETCD_DATA,
            "/var/lib/etcd contains data of another machine or cluster",
            "if nobody needs this data: rm -rf /var/lib/etcd/member. Otherwise install on another disk",
        )


def _check_ports(system: System, units: list[str]) -> None:
    listening = set(_listening(system))
    for daemon in DAEMONS:
        for port in (daemon.port, *daemon.other_ports):
            if daemon.unit in units and port in listening:
                raise InstallError(
                    ExitCode.PORT_IN_USE,
                    f"{daemon.name} needs port {port}, but another program uses it",
                    f"find this program, then stop and disable it: ss -tlnp 'sport = :{port}'",
                )


def _listening(system: System) -> Iterator[int]:
    for name in ("tcp", "tcp6"):
        for line in (system.text(f"/proc/net/{name}") or "").splitlines()[1:]:
            words = line.split()
            if words[3] == "0A":
                yield int(words[1].rpartition(":")[2], 16)
