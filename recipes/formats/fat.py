"""Write a small FAT32 file system, such as an EFI system partition, without mkfs.vfat and mtools.

The same arguments always give the same bytes. Only short file names (8.3) are supported: firmware and boot loaders need
no others. No library is suitable: pyfatfs (1.1.0) writes the current time into the image.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping

SECTOR = 512  # bytes; a cluster is one sector, so that 33 MiB are enough for FAT32
LEAST = 34 << 20  # bytes; FAT32 needs at least 65,525 clusters
_RESERVED = 32  # sectors before the first file allocation table
_SHORT = re.compile(r"([A-Z0-9_~-]{1,8})(?:\.([A-Z0-9_~-]{1,3}))?")
_END = 0x0FFFFFFF
_FOLDER = 0x10
_FILE = 0x20
_LABEL = 0x08
_DATE = (2000 - 1980) << 9 | 1 << 5 | 1  # 2000-01-01; each entry needs a valid date


def image(files: Mapping[str, bytes], size: int, label: str, serial: int) -> bytes:
    """Return a file system image.

    Args:
        files: Path -> content. A path looks like "EFI/BOOT/GRUBX64.EFI".
        size: Bytes of the image: a multiple of 512, and at least LEAST.
        label: The volume label, at most 11 characters.
        serial: The volume serial number, 32 bits.

    Raises:
        ValueError: A name is not a short file name (8.3).
    """
    total = size // SECTOR
    # A file allocation table has 4 bytes for each cluster. It may be slightly longer than necessary.
    per_table = -(-4 * (total - _RESERVED) // (SECTOR + 8)) + 1
    data = bytearray(size)
    table = [0x0FFFFFF8, _END]
    first = _RESERVED + 2 * per_table  # the sector of cluster 2

    def store(content: bytes) -> int:
        """Write content to the next free clusters. Return the number of the first one, or 0 for empty content."""
        count = -(-len(content) // SECTOR)
        if not count:
            return 0
        begin = len(table)
        table.extend([*range(begin + 1, begin + count), _END])
        offset = (first + begin - 2) * SECTOR
        data[offset : offset + len(content)] = content
        return begin

    def folder(path: str, parent: int) -> int:
        """Write a folder and everything in it. Return the number of its first cluster.

        The folder takes its clusters before its content does, so that the root folder begins at cluster 2.

        Args:
            path: "" for the root folder, else a path that ends with "/".
            parent: First cluster of the parent folder, or 0 if the parent is the root folder.
        """
        names = sorted({name[len(path) :].partition("/")[0] for name in files if name.startswith(path)})
        first_cluster = store(bytes(max(1, -(-32 * (len(names) + 2) // SECTOR)) * SECTOR))
        if path:
            entries = [_entry(b".".ljust(11), _FOLDER, first_cluster, 0), _entry(b"..".ljust(11), _FOLDER, parent, 0)]
        else:
            entries = [_entry(label.ljust(11).encode(), _LABEL, 0, 0)]
        for name in names:
            if (content := files.get(path + name)) is not None:
                entries.append(_entry(_short(name), _FILE, store(content), len(content)))
            else:
                entries.append(_entry(_short(name), _FOLDER, folder(f"{path}{name}/", first_cluster if path else 0), 0))
        offset = (first + first_cluster - 2) * SECTOR
        data[offset : offset + 32 * len(entries)] = b"".join(entries)
        return first_cluster

    root = folder("", 0)
    boot = struct.pack(
        "<3s8sHBHBHHBHHHIIIHHIHH12xBBBI11s8s",
        b"\xeb\x58\x90",
        b"NODEBAKE",
        SECTOR,
        1,
        _RESERVED,
        2,
        0,
        0,
        0xF8,
        0,
        63,
        255,
        0,
        total,
        per_table,
        0,
        0,
        root,
        1,
        6,
        0x80,
        0,
        0x29,
        serial,
        label.ljust(11).encode(),
        b"FAT32   ",
    ).ljust(510, b"\0")
    free = struct.pack("<4s480x4sII12x4s", b"RRaA", b"rrAa", 0xFFFFFFFF, 0xFFFFFFFF, b"\x00\x00\x55\xaa")
    for copy in (0, 6):
        data[copy * SECTOR : (copy + 2) * SECTOR] = boot + b"\x55\xaa" + free
    packed = struct.pack(f"<{len(table)}I", *table)
    for begin in (_RESERVED, _RESERVED + per_table):
        data[begin * SECTOR : begin * SECTOR + len(packed)] = packed
    return bytes(data)


def _short(name: str) -> bytes:
    match = _SHORT.fullmatch(name)
    if match is None:
        raise ValueError(f"{name} is not a short file name (8.3)")
    return match[1].ljust(8).encode() + (match[2] or "").ljust(3).encode()


def _entry(name: bytes, attributes: int, cluster: int, size: int) -> bytes:
    high, low = divmod(cluster, 1 << 16)
    return struct.pack("<11sBBBHHHHHHHI", name, attributes, 0, 0, 0, _DATE, _DATE, high, 0, _DATE, low, size)
