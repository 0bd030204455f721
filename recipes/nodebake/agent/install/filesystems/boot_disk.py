"""Add a disk to the mirror of the boot disks. After a power cut, the same call starts again.

The image's program boot-mirror gives the disk a boot entry when the rebuild has finished.
"""

from __future__ import annotations

import json
import logging
import re
from pathlib import Path
from typing import Any
from uuid import uuid4

from nodebake.protocol.artifacts import disk_layout
from nodebake.protocol.errors import AgentError, UsageError

from ...host import mirror, slots
from ...host.system import System, run

log = logging.getLogger(__name__)

Device = dict[str, Any]  # from lsblk
_BACKUP_GPT = 1 << 20  # bytes


def add(system: System, link: Path) -> None:
    """Partition a disk, copy the ESP, and start the rebuild.

    Raises:
        UsageError: The disk was refused, and is unchanged.
        AgentError: The disk cannot be written.
    """
    path = str(link.resolve())
    if not mirror.read(system):
        remedy = "Set operatingSystem.installDisk.mirror in the cluster file, and reinstall this machine"
        raise UsageError(f"cannot add {path}: this machine was installed on one disk", remedy)
    with slots.mounted(system) as esps:  # updates wait, so that the copy is still current when the disk joins
        state = mirror.read(system)
        if not state or len(state.halves) != 1:
            raise UsageError(f"cannot add {path}: the mirror has two disks. {state}", mirror.REMEDY)
        survivor = _describe(state.halves[0].disk)
        disk = _describe(path)
        _check(disk, survivor)
        log.info("partitioning %s, and copying the operating system", path)
        _partition(disk, survivor)
        slots.copy_esp(system, esps[0], mirror.partition(path, 1))
        _run("mdadm", disk_layout.ARRAY, "--add", mirror.partition(path, 2))


def _check(disk: Device, survivor: Device) -> None:
    problem = f"cannot add {disk['path']}"
    if disk["type"] != "disk" or disk["path"] == survivor["path"]:
        raise UsageError(f"{problem}: it is not a second whole disk", "List the disks: lsblk -o +MODEL,SERIAL")
    needed = disk_layout.ROOT_START + survivor["children"][1]["size"] + _BACKUP_GPT
    if disk["size"] < needed:
        raise UsageError(f"{problem}: it has {disk['size']:,} bytes", f"Use a disk with at least {needed:,} bytes")
    if content := _content(disk, survivor):
        commands = f"sudo wipefs --all {disk['path']} && sudo blkdiscard --zeroout {disk['path']}"
        remedy = f"To DESTROY that data, run: {commands}"
        raise UsageError(f"{problem}: it has {content}", remedy)


def _content(disk: Device, survivor: Device) -> str:
    """Return the data that a disk would lose, or "". A half that has merely dropped out has no data of its own."""
    partitions = disk.get("children", [])
    if disk["fstype"]:
        return str(disk["fstype"])
    if not partitions:
        ends = disk_layout.read_ends(Path(disk["path"]))
        has_installers_mark = survivor["children"][0]["partlabel"].encode() in ends[: disk["log-sec"]]
        return "unknown data" if any(ends) and not has_installers_mark else ""
    if [entry["partlabel"] for entry in partitions] != [entry["partlabel"] for entry in survivor["children"]]:
        return "partitions"
    half = partitions[1]
    if not half["fstype"]:  # an earlier call was interrupted
        return ""
    if half["uuid"] != survivor["children"][1]["uuid"]:
        return "another installation of this machine"
    if not re.search(r"Array State : AA ", _run("mdadm", "--examine", half["path"])):
        return "data from a time when the machine ran with only that disk"
    return ""


def _partition(disk: Device, survivor: Device) -> None:
    esp, half = survivor["children"]
    uuids = (uuid4(), uuid4())
    script = disk_layout.partition_table(esp["partlabel"], half["parttype"], half["size"], disk["log-sec"], uuids)
    _run("mdadm", disk_layout.ARRAY, "--remove", "failed")
    # sfdisk refuses a disk that is in use.
    _run("sfdisk", "--quiet", "--lock", "--wipe=always", "--wipe-partitions=always", disk["path"], stdin=script)
    _run("udevadm", "wait", "--settle", "--timeout=120", *(f"/dev/disk/by-partuuid/{uuid}" for uuid in uuids))
    _run(*disk_layout.FORMAT_ESP, mirror.partition(disk["path"], 1))


def _describe(path: str) -> Device:
    columns = "--output=PATH,TYPE,SIZE,LOG-SEC,FSTYPE,UUID,PARTLABEL,PARTTYPE"
    listing = _run("lsblk", "--json", "--bytes", "--tree", "--sort=PATH", "--properties-by=blkid", columns, path)
    return dict(json.loads(listing)["blockdevices"][0])


def _run(*command: str, stdin: str = "") -> str:
    result = run(command, data=stdin.encode(), seconds=300, errors=True)
    if result.code != 0:
        raise AgentError(f"cannot add the disk: {result.error or ' '.join(result.text.split())[:200]}", mirror.REMEDY)
    return result.text
