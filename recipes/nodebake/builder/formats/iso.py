"""Locate the files in an ISO 9660 volume with pycdlib, and let a volume boot from a USB stick."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from io import FileIO
from pathlib import Path

import pycdlib
from pycdlib.dr import DirectoryRecord
from pycdlib.pycdlibexception import PyCdlibException

from nodebake.protocol.untrusted import InvalidArchive

EFI_IMAGE = "efi.img"  # the FAT file system with the boot loaders of a bootable volume
BLOCK = 2048  # bytes
EFI_TYPE = 0xEF  # both El Torito's platform and the MBR's partition type (UEFI 2.10, 13.3.2.1 and 5.2.2)
_LARGEST_INDEX = 1 << 17  # bytes
_NEXT_BOOT_DEVICE = b"\xcd\x18"  # int 18h: a legacy BIOS would hang in empty boot code


@dataclass(frozen=True, slots=True)
class Volume:
    """An ISO 9660 volume. The file or device that holds it may be longer.

    Attributes:
        size: Bytes of the volume.
        files: Path (Rock Ridge) -> offset and length in bytes. A path is untrusted, and may contain "..".
        mtime: Time of the root folder, in seconds since 1970.
    """

    size: int
    files: Mapping[str, tuple[int, int]]
    mtime: int


class _Index(FileIO):
    """The volume as pycdlib reads it: descriptors and folders, but no file.

    pycdlib keeps all folders in memory, and needs 15 s and 200 MB for a folder of 10 MB. So limit what it reads.
    """

    _unread = _LARGEST_INDEX

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or not 0 <= size <= self._unread:
            raise InvalidArchive("it is an ISO 9660 volume with too many files")
        self._unread -= size
        return super().read(size)


def read(path: Path) -> Volume:
    """Return the size and the files of an untrusted volume.

    Raises:
        InvalidArchive: The file is damaged, or not an ISO 9660 volume.
    """
    iso = pycdlib.PyCdlib()
    files: dict[str, tuple[int, int]] = {}
    with _Index(path) as file:
        end = file.seek(0, 2)
        try:
            iso.open_fp(file)
            block = iso.pvd.logical_block_size()
            size = iso.pvd.space_size * block
            date = iso.pvd.root_directory_record().date
            day = (1900 + date.years_since_1900, date.month, date.day_of_month)
            time = datetime(*day, date.hour, date.minute, date.second, tzinfo=UTC)
            for name, record in _files_below(iso.pvd.root_directory_record()):
                # A file over 4 GiB has several records of the same name. Its parts are adjacent.
                start, length = files.get(name, (record.extent_location() * block, 0))
                files[name] = start, length + record.get_data_length()
        except (PyCdlibException, struct.error, LookupError, RecursionError, ValueError) as error:
            raise InvalidArchive(f"it is not an intact ISO 9660 volume: {error}") from error
    # Overlapping files could fill the disk to which they are copied.
    fit = all(0 <= start <= start + length <= size for start, length in files.values())
    if not fit or not sum(length for _, length in files.values()) <= size <= end:
        raise InvalidArchive("it is an ISO 9660 volume that is damaged or cut off")
    return Volume(size, files, int(time.timestamp()))


def _files_below(folder: DirectoryRecord, prefix: str = "") -> Iterator[tuple[str, DirectoryRecord]]:
    for record in folder.children:
        name = record.rock_ridge.name() if record.rock_ridge else record.file_identifier()
        if record.is_file():
            yield prefix + name.decode(), record
        else:  # pycdlib gives "." and ".." no children
            yield from _files_below(record, f"{prefix}{name.decode()}/")


def master_boot_record(volume_size: int, efi_start: int, efi_size: int) -> bytes:
    """Return the first sector of a bootable volume, with the two partitions that Debian's ISOs have too.

    UEFI firmware starts the second partition, and ignores the first because its type is 0. The first partition is the
    whole volume. Without it, cloud-init would not find the label: blkid does not list disks that have partitions.

    Args:
        volume_size: In bytes.
        efi_start: Offset of EFI_IMAGE in bytes.
        efi_size: In bytes.
    """
    no_chs = b"\xfe\xff\xff"
    entries = b"".join(
        struct.pack("<x3sB3sII", no_chs, kind, no_chs, start // 512, size // 512)
        for kind, start, size in ((0, 0, volume_size), (EFI_TYPE, efi_start, efi_size))
    )
    # A tar header has its checksum at byte 148. Zeros there are correct for some sizes, and bsdtar then reads no ISO.
    return struct.pack("148s298s64s2s", _NEXT_BOOT_DEVICE, b"NODEBAKE", entries, b"\x55\xaa")
