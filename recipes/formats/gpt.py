"""Read and write GUID partition tables (UEFI 2.10, chapter 5) of disk images.

Positions and lengths are in sectors of 512 bytes. No library is suitable: gpt-image (0.9.1) reads the whole image into
memory and changes the numbers of partitions.
"""

from __future__ import annotations

import binascii
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from recipes.model.cluster import Arch
from recipes.util.errors import BakeError

SECTOR = 512
ALIGN = 2048  # sectors, 1 MiB; partitions begin at multiples of this for speed, as partitioning tools expect
ENTRIES = 128  # partitions that a table has room for; their numbers are 1 to 128
FIRST = 34  # the first sector after the table
_MOST_ENTRIES = 1024  # a table with more entries counts as damaged
LAST = 33  # sectors of the backup table at the end of the disk

ESP = UUID("c12a7328-f81f-11d2-ba4b-00a0c93ec93b")
LINUX = UUID("0fc63daf-8483-4772-8e79-3d69d8477de4")
ROOT: Mapping[Arch, UUID] = {
    "amd64": UUID("4f68bce3-e8cd-4db1-96e7-fbcaf984b709"),
    "arm64": UUID("b921b045-1df0-41c3-af44-4c6f280d3fae"),
}

_HEADER = struct.Struct("<8s4sII4xQQQQ16sQIII")
_ENTRY = struct.Struct("<16s16sQQQ72s")
_SIGNATURE = b"EFI PART"
_PROTECTIVE = 0xEE
_REMEDY = "download the image again"


@dataclass(frozen=True, slots=True)
class Partition:
    """One partition.

    Attributes:
        kind: The partition type GUID, such as ESP.
        guid: The unique GUID of this partition.
        start: Its first sector.
        length: Its size in sectors.
        attributes: The 64 attribute bits.
        name: Its label. Only 36 UTF-16 code units are written.
    """

    kind: UUID
    guid: UUID
    start: int
    length: int
    attributes: int = 0
    name: str = ""

    @property
    def end(self) -> int:
        """The first sector after the partition."""
        return self.start + self.length


@dataclass(frozen=True, slots=True)
class Table:
    """The partition table of a disk.

    Attributes:
        guid: The disk's GUID.
        partitions: Number (from 1) -> partition.
        mbr: The first sector, with boot code and protective MBR. Empty to write a new one.
    """

    guid: UUID
    partitions: Mapping[int, Partition]
    mbr: bytes = b""

    def head(self, sectors: int) -> bytes:
        """Return the first FIRST sectors of a disk whose size is `sectors`."""
        return self._mbr(sectors) + self._header(1, sectors - 1, 2, sectors) + self._entries()

    def tail(self, sectors: int) -> bytes:
        """Return the last LAST sectors of a disk whose size is `sectors`."""
        return self._entries() + self._header(sectors - 1, 1, sectors - LAST, sectors)

    def _mbr(self, sectors: int) -> bytes:
        covered = min(sectors - 1, 0xFFFFFFFF)
        mbr = bytearray(self.mbr or bytes(510) + b"\x55\xaa")
        entries = [at for at in range(446, 510, 16) if mbr[at + 4] == _PROTECTIVE] or [446]
        struct.pack_into("<B3sB3sII", mbr, entries[0], 0, b"\x00\x02\x00", _PROTECTIVE, b"\xff\xff\xff", 1, covered)
        return bytes(mbr)

    def _entries(self) -> bytes:
        table = bytearray(ENTRIES * _ENTRY.size)
        for number, part in self.partitions.items():
            name = part.name.encode("utf-16-le")[:72]
            fields = (part.kind.bytes_le, part.guid.bytes_le, part.start, part.end - 1, part.attributes, name)
            _ENTRY.pack_into(table, (number - 1) * _ENTRY.size, *fields)
        return bytes(table)

    def _header(self, own_sector: int, other_sector: int, entries: int, sectors: int) -> bytes:
        def packed(crc: int) -> bytes:
            return _HEADER.pack(
                _SIGNATURE,
                b"\x00\x00\x01\x00",
                _HEADER.size,
                crc,
                own_sector,
                other_sector,
                FIRST,
                sectors - LAST - 1,
                self.guid.bytes_le,
                entries,
                ENTRIES,
                _ENTRY.size,
                binascii.crc32(self._entries()),
            )

        return packed(binascii.crc32(packed(0))).ljust(SECTOR, b"\0")


def read(image: Path) -> Table:
    """Return the partition table of a raw disk image.

    Raises:
        BakeError: The table is missing or damaged, or the image ends before its last partition.
    """
    with image.open("rb") as file:
        mbr = file.read(SECTOR)
        head = file.read(SECTOR)
        if len(head) < SECTOR or not head.startswith(_SIGNATURE):
            raise BakeError(
                "not a raw disk image with a GUID partition table (GPT) and sectors of 512 bytes",
                where=image,
                remedy="use such an image, for example a Debian cloud image. To convert qcow2: "
                "qemu-img convert -O raw IMAGE.qcow2 IMAGE.raw",
            )
        fields = _HEADER.unpack_from(head)
        length, crc = fields[2:4]
        guid, entries_sector, count, size, entries_crc = fields[8:]
        header_without_crc = head[:16] + bytes(4) + head[20:length]
        image_size = file.seek(0, 2)
        is_plausible = (
            _ENTRY.size <= size <= SECTOR and count <= _MOST_ENTRIES and entries_sector * SECTOR <= image_size
        )
        file.seek(entries_sector * SECTOR if is_plausible else 0)
        entries = file.read(count * size if is_plausible else 0)
    if not is_plausible or binascii.crc32(header_without_crc) != crc or binascii.crc32(entries) != entries_crc:
        raise BakeError("the partition table is damaged", where=image, remedy=_REMEDY)
    partitions = {}
    for number in range(1, min(count, ENTRIES) + 1):
        kind, unique_guid, start, last, attributes, name = _ENTRY.unpack_from(entries, (number - 1) * size)
        if any(kind):
            label = name.decode("utf-16-le", "replace").partition("\0")[0]
            kind = UUID(bytes_le=kind)
            unique_guid = UUID(bytes_le=unique_guid)
            partitions[number] = Partition(kind, unique_guid, start, last - start + 1, attributes, label)
    if len(entries) < count * size or any(part.start < 2 or part.length < 1 for part in partitions.values()):
        raise BakeError("the partition table is damaged", where=image, remedy=_REMEDY)
    if any(part.end * SECTOR > image_size for part in partitions.values()):
        raise BakeError("the image is incomplete: it ends before its last partition", where=image, remedy=_REMEDY)
    return Table(UUID(bytes_le=guid), partitions, mbr)
