"""Check that something mounts a backup target that is not a bucket, and that nothing formats its disk."""

import re
from collections.abc import Iterator
from typing import Final

from nodebake.builder.clusterfile import fields, machine_fields
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.findings import Finding
from nodebake.builder.model.machine import MachineSettings
from nodebake.builder.util.warning_kinds import Kind
from nodebake.protocol.machine.data_disks import mount_unit

LOC: Final = ("kubernetes", "etcd", "backupTarget")
_TAGS: Final = ("LABEL", "PARTLABEL", "PARTUUID", "UUID")  # of fstab(5)
_GUID: Final = re.compile(r"\w{8}(-\w{4}){3}-\w{12}")  # the shorter IDs of FAT and NTFS do have capitals


def disk(text: str) -> str:
    """Parse the name of a file system, and return its link in /dev."""
    tag, _, value = text.partition("=")
    value = value.strip('"')  # as blkid prints it
    if tag.upper().endswith("UUID") and _GUID.fullmatch(value):
        value = value.lower()  # gdisk prints capitals, but udev's links have none
    link = f"/dev/disk/by-{tag.lower()}/{value}" if tag.upper() in _TAGS else text
    if not re.fullmatch(r"/dev/(disk/by-(id|label|partlabel|partuuid|path|uuid)|mapper)/[^/]+", link):
        remedy = "Write LABEL=NAME or UUID=ID, as `lsblk --fs` shows them, or a link in /dev/disk/by-id."
        raise Malformed("this name may not refer to the same disk on each boot", remedy)
    return machine_fields.device(link)


def share(text: str) -> str:
    """Parse an NFS share as mount.nfs takes it."""
    if not (match := re.fullmatch(r"([^:/]+):(/(?!/)[A-Za-z0-9._/@+=-]{0,1000})", text)):
        raise Malformed("this is not an NFS share", "Write SERVER:/PATH, such as 192.168.10.5:/export/backups.")
    return f"{fields.host(match[1])}:{match[2]}"


def findings(cluster: Cluster) -> Iterator[Finding]:
    """Yield the errors and warnings for a target with a path."""
    target = cluster.backup_target
    if target is None or target.path is None:
        return
    path = target.path
    nodes = [node for node in cluster.nodes if node.has_generation]
    systems = [node.system for node in nodes if node.system]
    if not (target.disk or target.nfs):
        # Only control planes copy claims, and one of them is enough.
        if not any(_mounts(node.system, path) for node in cluster.control_planes if not node.denied):
            problem = f"no control plane mounts the backup target {path}, so the target would get no backup"
            remedy = (
                "Add `disk: LABEL=NAME` or `nfs: SERVER:/PATH` to backupTarget, or enable your own "
                f"{mount_unit(path)} with operatingSystem.files and operatingSystem.units (recipes/docs/back-up.md)"
            )
            yield Finding(problem, remedy, (*LOC, "path"), Kind.UNMOUNTED_BACKUP_TARGET)
        return
    key = "disk" if target.disk else "nfs"
    if any(system.defines(mount_unit(path)) for system in systems):
        problem = f"cannot mount the backup target at {path}: operatingSystem.files has a mount unit for that path"
        yield Finding(problem, f"Remove that unit, or replace {key} with `path: {path}`.", (*LOC, key))
    folders = [item.mount_point for system in systems for item in system.disks]
    folders += [volume.path for node in nodes for volume in node.volumes]
    folders += [cluster.local_storage] if cluster.local_storage else []
    if hidden := [name for name in folders if f"{name}/".startswith(f"{path}/")]:
        problem = f"cannot mount the backup target at {path}: it would hide the data in {hidden[0]}"
        yield Finding(problem, "Set another path in backupTarget.", (*LOC, key))
    formatted = [item.device for system in systems for item in system.disks]
    formatted += [node.install_disk.path for node in nodes if node.install_disk and node.install_disk.path]
    if target.disk and re.sub(r"-part\d+$", "", target.disk) in formatted:
        problem = f"cannot keep backups on {target.disk}: installDisk or disks lets a machine format that disk"
        yield Finding(problem, "Give the backups a disk of their own.", (*LOC, key))
    if target.nfs and not cluster.has_os_image:
        problem = "the backup target needs mount.nfs on the machines, which Nodebake does not install"
        remedy = "Make sure that the operating system has nfs-common"
        yield Finding(problem, remedy, (*LOC, key), Kind.MISSING_PROGRAM, "backupTarget")


def units_of_path(path: str) -> tuple[str, str]:
    """Return the names of a path's mount unit and of its automount unit."""
    unit = mount_unit(path)
    return unit, f"{unit.removesuffix('.mount')}.automount"


def _mounts(system: MachineSettings | None, path: str) -> bool:
    """Return whether a machine has a data disk at the path, or a mount unit that an enabled unit starts."""
    if system is None:
        return False
    unit, automount = units_of_path(path)
    texts = "\n".join(file.data.decode("latin-1") for name in system.units for file in system.files_of(name))
    required = " ".join(re.findall(r"(?m)^(?:BindsTo|(?:Requires|Wants)(?:MountsFor)?) *=(.*)", texts)).split()
    is_started = not {unit, automount, path}.isdisjoint([*system.units, *required])
    return (system.defines(unit) and is_started) or any(item.mount_point == path for item in system.disks)
