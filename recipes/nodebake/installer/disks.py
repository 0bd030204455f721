"""List the machine's drives and their contents. Nothing is mounted or written."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any, NamedTuple

from nodebake.installer.programs import run
from nodebake.protocol.artifacts.disk_layout import read_ends

MBR_BYTES = 512
_UNFINISHED = b"Unfinished installation of Nodebake: "
_QUIET_SECONDS = 3
_ESP_TYPES = ("c12a7328-f81f-11d2-ba4b-00a0c93ec93b", "0xef")
_BIOS_BOOT_TYPE = "21686148-6449-6e6f-744e-656564454649"
_MBR_BOOT_FLAG = "0x80"
_COLUMNS = "PATH,TYPE,SIZE,RO,RM,TRAN,PTTYPE,FSTYPE,LABEL,PARTN,PARTTYPE,PARTLABEL,PARTUUID,PARTFLAGS"


class Content(Enum):
    EMPTY = auto()  # or left by an interrupted installation
    DATA = auto()
    SYSTEM = auto()  # has a partition that firmware can start
    MEDIA = auto()  # an ISO, or a read-only drive
    UNREADABLE = auto()


class Esp(NamedTuple):
    """An EFI system partition."""

    disk: str
    number: int
    uuid: str


class Disk(NamedTuple):
    """A whole drive.

    Attributes:
        size: In bytes.
        summary: The content, in words.
        label: Of a file system that fills the drive.
        owner: The name of its ESP, or the name that an interrupted installation was going to give the ESP.
        transport: As lsblk names it, such as "sata" or "usb".
        port: Its link in /dev/disk/by-path, if it has one.
    """

    path: str
    size: int
    content: Content
    summary: str = ""
    label: str = ""
    owner: str = ""
    esp: Esp | None = None
    model: str = ""
    serial: str = ""
    wwn: str = ""
    transport: str = ""
    is_removable: bool = False
    port: str = ""

    def __str__(self) -> str:
        facts = [self.path, f"{self.size / (1 << 30):.1f} GiB", self.model, self.serial and f"serial {self.serial}"]
        return ", ".join(filter(None, facts))

    def may_have_plain_data(self, owner: str) -> bool:
        """Return False only for a blank disk, and for the encrypted installation of this owner."""
        is_encrypted = self.owner == owner and "crypto_LUKS" in self.summary
        return not is_encrypted and not self.summary.startswith("empty")

    def bytes_read(self) -> int:
        return self._counter(2)

    def bytes_written(self) -> int:
        return self._counter(6)

    def _counter(self, field: int) -> int:
        """Return a number of sectors from Linux's Documentation/block/stat.rst, in bytes."""
        return 512 * int(Path("/sys/block", Path(self.path).name, "stat").read_text().split()[field])


def unfinished_mark(owner: str) -> bytes:
    """Return the bytes that a disk has in place of its MBR until the installation is complete."""
    return (_UNFINISHED + owner.encode()).ljust(MBR_BYTES)


def devices() -> list[str]:
    """Return the devices of all drives that the kernel knows now."""
    paths = (Path("/dev", link.parent.name) for link in Path("/sys/block").glob("*/device"))
    return sorted(str(path) for path in paths if path.exists())


def wait_for_devices(previous: list[str] | None) -> list[str]:
    """Return devices() once no further drive appears. USB and SAS controllers report drives after udev has finished.

    Args:
        previous: The result of the previous call, if any.
    """
    while True:
        with suppress(OSError):  # another kind of device may hang
            run("udevadm", "settle")
        if previous is not None and previous == devices():
            return previous
        previous = devices()
        time.sleep(_QUIET_SECONDS)


def scan(paths: Sequence[str]) -> list[Disk]:
    """Describe these drives. Drives without media are left out."""
    if not paths:
        return []
    # Only udev knows all serial numbers. Its record of the contents may be old or incomplete.
    hardware = {entry["path"]: entry for entry in _lsblk("--nodeps", "--output=PATH,MODEL,SERIAL,WWN", *paths)}
    entries = _lsblk("--tree", "--properties-by=blkid", f"--output={_COLUMNS}", *paths)
    drives = [_disk(entry | hardware.get(entry["path"], {})) for entry in entries if entry["size"]]
    return [disk for disk in drives if disk.summary]


def _lsblk(*arguments: str) -> list[dict[str, Any]]:
    return list(json.loads(run("lsblk", "--json", "--bytes", *arguments))["blockdevices"])


def _disk(entry: dict[str, Any]) -> Disk:
    partitions = entry.get("children", [])
    volumes = [" ".join(filter(None, (item["fstype"], item["label"]))) for item in (entry, *partitions)]
    ports = [str(link) for link in Path("/dev/disk/by-path").glob("*") if os.path.realpath(link) == entry["path"]]
    disk = Disk(
        path=entry["path"],
        size=entry["size"],
        content=Content.DATA,
        summary=", ".join(filter(None, volumes)) or (f"{entry['pttype']} partition table" if entry["pttype"] else ""),
        label=entry["label"] or "",
        model=(entry.get("model") or "").strip(),
        serial=(entry.get("serial") or "").strip(),
        wwn=entry.get("wwn") or "",
        transport=entry["tran"] or "",
        is_removable=entry["rm"],
        port=min(ports, default=""),
    )
    if entry["type"] == "rom" or entry["ro"] or entry["fstype"] == "iso9660":
        return disk._replace(content=Content.MEDIA)
    system = disk._replace(content=Content.SYSTEM, summary=f"an operating system ({disk.summary})")
    for partition in partitions:
        if partition["parttype"] in _ESP_TYPES:
            esp = Esp(disk.path, int(partition["partn"]), partition["partuuid"] or "")
            return system._replace(esp=esp, owner=partition["partlabel"] or "")
    # Most USB sticks are sold with the boot flag.
    starts_with_bios = (
        item["parttype"] == _BIOS_BOOT_TYPE or item["partflags"] == _MBR_BOOT_FLAG for item in partitions
    )
    if disk.transport != "usb" and any(starts_with_bios):
        return system
    is_bare_gpt = entry["pttype"] == "gpt" and not partitions and not entry["fstype"]
    return _by_bytes(disk) if is_bare_gpt or not disk.summary else disk


def _by_bytes(disk: Disk) -> Disk:
    """Look at the bytes of a disk."""
    try:
        ends = read_ends(Path(disk.path))
    except OSError as error:
        return disk._replace(content=Content.UNREADABLE, summary=f"unreadable ({error.strerror})")
    if disk.summary:
        return disk._replace(content=Content.EMPTY, summary="empty, with a blank GPT") if _is_blank_gpt(ends) else disk
    if ends.startswith(_UNFINISHED):
        owner = ends[len(_UNFINISHED) : MBR_BYTES].decode(errors="replace").strip()
        return disk._replace(content=Content.EMPTY, summary="an interrupted installation", owner=owner)
    if ends == bytes(len(ends)):
        return disk._replace(content=Content.EMPTY, summary="empty")
    return disk._replace(summary="unknown data")


def _is_blank_gpt(ends: bytes) -> bool:
    """Return whether a disk's ends have only zeros besides the protective MBR and the two headers of a GPT."""
    sector_size = ends.find(b"EFI PART")  # the first header begins the second sector
    return sector_size in (512, 4096) and not any(ends[2 * sector_size : -sector_size])
