"""Write the node files for the settings of a machine's operating system, and for its accounts."""

import hashlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from functools import lru_cache

from nodebake.builder.model.cluster import User
from nodebake.builder.model.files import FROM_CLUSTER_FILE, File
from nodebake.builder.model.machine import DataDisk, MachineSettings, OperatorFile
from nodebake.protocol import paths
from nodebake.protocol.machine.data_disks import mount_unit

# The kubelet's certificates stay on the boot disk, so that the machine can lose the kubelet's disk and remain a node.
_PKI_FOLDER = "/var/lib/nodebake/kubelet-pki"
_PKI_LINK = f"d {_PKI_FOLDER} 0755 root root -\nL {paths.KUBELET_PKI} - - - - {_PKI_FOLDER}\n"


@lru_cache(maxsize=64)  # all machines of a pool have the same settings
def settings_files(settings: MachineSettings, *, runs_kubelet: bool, runs_api_server: bool) -> tuple[File, ...]:
    """Return the files of the settings, and the list paths.MACHINE_SETTINGS, which names these files."""
    # Go programs read the system's CAs only once.
    readers = {"containerd.service": runs_kubelet, "kube-apiserver.service": runs_api_server}
    items = [*_with_restarts(settings), *_generated(settings, tuple(unit for unit, runs in readers.items() if runs))]
    if settings.disks:
        items += _disk_files(settings.disks)
    lines = []
    for item in items:
        digest = hashlib.sha256(f"{item.mode:o} ".encode() + item.data).hexdigest()
        lines.append(f"{' '.join([digest, item.path, *item.restart])}\n")
    items.append(OperatorFile(paths.MACHINE_SETTINGS, "".join(lines).encode(), 0o600))
    return tuple(File(item.path, data=item.data, mode=item.mode, origin=FROM_CLUSTER_FILE) for item in items)


def _with_restarts(settings: MachineSettings) -> Iterator[OperatorFile]:
    """Yield the operator's files. An enabled unit restarts when its unit file or a drop-in changes."""
    for file in settings.files:
        units = [unit for unit in settings.units if file in settings.files_of(unit)]
        yield replace(file, restart=tuple(dict.fromkeys([*file.restart, *units])))


def _generated(settings: MachineSettings, readers_of_cas: tuple[str, ...]) -> Iterator[OperatorFile]:
    if settings.units:
        yield OperatorFile(paths.OPERATOR_UNITS, "".join(f"{unit}\n" for unit in settings.units).encode())
    if settings.sysctls:
        yield OperatorFile(paths.SYSCTLS, "".join(f"{name} = {value}\n" for name, value in settings.sysctls).encode())
    if settings.kernel_args:
        yield OperatorFile(paths.KERNEL_ARGS, f"{' '.join(settings.kernel_args)}\n".encode())
    if settings.kernel_modules:
        yield OperatorFile(
            paths.EXTRA_KERNEL_MODULES, "".join(f"{name}\n" for name in settings.kernel_modules).encode()
        )
    for pem in settings.trusted_cas:
        name = f"nodebake-{hashlib.sha256(pem).hexdigest()[:16]}.crt"
        yield OperatorFile(f"{paths.TRUSTED_CAS}/{name}", pem, restart=readers_of_cas)


def _disk_files(disks: Sequence[DataDisk]) -> Iterator[OperatorFile]:
    """Yield the list for the agent, and a drop-in with which the kubelet starts only if its disks are mounted."""
    yield OperatorFile(paths.DISKS, json.dumps([asdict(disk) for disk in disks], indent=1).encode())
    # etcd needs no drop-in, because StateDirectory= requires the mount.
    if units := " ".join(mount_unit(disk.mount_point) for disk in disks if disk.mount_point != paths.ETCD_DATA):
        text = f"[Unit]\nRequires={units}\nAfter={units}\n"
        yield OperatorFile("/etc/systemd/system/kubelet.service.d/nodebake-disks.conf", text.encode())
    if any(disk.mount_point == paths.KUBELET_DATA for disk in disks):
        yield OperatorFile("/etc/tmpfiles.d/nodebake-disks.conf", _PKI_LINK.encode())


def accounts_file(users: Sequence[User]) -> File:
    """Return the file from which the agent creates, changes and locks accounts. first-boot relies on its layout."""
    accounts = {user.name: {"keys": user.ssh_authorized_keys, "passwordHash": user.password_hash} for user in users}
    return File(
        paths.ACCOUNTS, data=json.dumps(accounts, indent=1).encode() + b"\n", mode=0o600, origin=FROM_CLUSTER_FILE
    )
