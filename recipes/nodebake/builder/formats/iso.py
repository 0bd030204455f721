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
# A legacy BIOS loads this x86 program at 0x7C00, from a CD or from the first sector of a USB stick.
_BIOS_CODE = bytes.fromhex(
    "31c0 8ed8 fb fc"  # xor ax, ax; mov ds, ax; sti; cld
    "be947c"  # mov si, 0x7C00 + 148: the message
    "ac 84c0 7409"  # next: lodsb; test al, al; jz done
    "b40e bb0700 cd10 ebf2"  # mov ah, 0x0E; mov bx, 7; int 0x10: print the character; jmp next
    "b486 b9e500 31d2 cd15"  # done: mov ah, 0x86; mov cx, 229; xor dx, dx; int 0x15: wait 15 seconds
    "cd18"  # int 0x18: try the next boot device, because the machine may have its own Linux
)
_BIOS_MESSAGE = (
    b"\r\nNodebake: cannot start the installer: this machine uses a legacy BIOS\r\n"
    b"  -> switch to UEFI in the firmware's settings, and restart\r\n"
    b"Trying the next boot device in 15 seconds.\r\n"
)
# A tar header has its checksum at byte 148. Zeros there are correct for some sizes, and bsdtar then reads no ISO.
BIOS_PROGRAM = struct.pack("148s298s", _BIOS_CODE, _BIOS_MESSAGE)
_ACTIVE = 0x80  # some BIOSes start only a stick with an active partition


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
        struct.pack("<B3sB3sII", flag, no_chs, kind, no_chs, start // 512, size // 512)
        for flag, kind, start, size in ((_ACTIVE, 0, 0, volume_size), (0, EFI_TYPE, efi_start, efi_size))
    )
    return struct.pack("446s64s2s", BIOS_PROGRAM, entries, b"\x55\xaa")
