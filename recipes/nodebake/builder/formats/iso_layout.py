"""Lay out an ISO 9660 volume (interchange level 3, Joliet, Rock Ridge) with pycdlib.

The layout depends on the names and sizes of the files, but not on their contents. So no content passes through pycdlib,
and the kernel can copy large files into the volume.
"""

import tempfile
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pycdlib
import pycdlib.dates
import pycdlib.headervd
import pycdlib.pycdlib
import pycdlib.utils

from nodebake.builder.formats.iso import BIOS_PROGRAM, BLOCK, EFI_IMAGE, EFI_TYPE, master_boot_record
from nodebake.builder.util import filecopy
from nodebake.builder.util.assembly import Piece, size_of
from nodebake.builder.util.atomic import disk_errors

_SYSTEM_AREA = 16 * BLOCK  # bytes before the volume descriptors (ECMA-119, 6.2.1)


class Member(NamedTuple):
    """A file of a volume: its path without a leading "/", its size in bytes, and whether it may be executed."""

    name: str
    size: int
    is_program: bool


@dataclass(frozen=True, slots=True)
class Layout:
    """A volume without the contents of its files. All bytes outside of the structures and the files are zero.

    Attributes:
        structures: Offset in bytes -> data: the partition table, and the descriptors with folders and boot catalog.
        offsets: Name of a member -> where its content begins, in bytes.
        size: Bytes of the volume.
    """

    structures: Mapping[int, bytes]
    offsets: Mapping[str, int]
    size: int

    def filled(self, files: Mapping[str, Sequence[Piece]]) -> list[Piece]:
        """Return the whole volume, with these contents of its members."""
        regions: dict[int, Sequence[Piece]] = {offset: [data] for offset, data in self.structures.items()}
        regions |= {self.offsets[name]: pieces for name, pieces in files.items() if size_of(pieces)}
        volume: list[Piece] = []
        end = 0
        for offset, pieces in sorted(regions.items()):
            volume += [bytes(offset - end), *pieces]
            end = offset + size_of(pieces)
        return [*volume, bytes(self.size - end)]


@lru_cache(maxsize=64)  # thousands of seeds have files of the same sizes
def lay_out(members: tuple[Member, ...], *, label: str, mtime: int) -> Layout:
    """Return the layout of a volume. With the member EFI_IMAGE it boots with UEFI, as a CD and as a USB stick.

    Args:
        members: In the order of their contents, except that EFI_IMAGE comes first.
        label: The volume label.
        mtime: Seconds since 1970.

    Raises:
        BakeError: The folder for temporary files is full or read-only.
    """
    iso_paths = {member.name: _iso_path(member.name, number) for number, member in enumerate(members)}
    with _pinned_clock(mtime), disk_errors(Path(tempfile.gettempdir())), tempfile.TemporaryFile() as sparse:
        iso = pycdlib.PyCdlib()
        iso.new(interchange_level=3, joliet=3, rock_ridge="1.09", vol_ident=label, app_ident_str="NODEBAKE")
        for folder in sorted({folder for name in iso_paths for folder in Path(name).parents[:-1]}):
            iso.add_directory(f"/{folder}".upper(), rr_name=folder.name, joliet_path=f"/{folder}")
        for member in members:
            _add(iso, member, iso_paths[member.name])
        if EFI_IMAGE in iso_paths:
            _add_bios_program(iso)
            iso.add_eltorito(iso_paths[EFI_IMAGE], platform_id=EFI_TYPE, efi=True)
        _align(iso, [iso_paths[member.name] for member in members if member.size >= filecopy.CHUNK])
        iso.write_fp(sparse)
        size = iso.pvd.space_size * BLOCK
        records = {name: iso.get_record(iso_path=path) for name, path in iso_paths.items()}
        offsets = {name: record.extent_location() * BLOCK for name, record in records.items()}
        iso.close()
        first_file = min((offsets[member.name] for member in members if member.size), default=size)
        sparse.seek(_SYSTEM_AREA)
        structures = {_SYSTEM_AREA: sparse.read(first_file - _SYSTEM_AREA)}
    if EFI_IMAGE in iso_paths:
        structures[0] = master_boot_record(size, offsets[EFI_IMAGE], records[EFI_IMAGE].get_data_length())
    return Layout(structures, offsets, size)


def _add(iso: pycdlib.PyCdlib, member: Member, iso_path: str) -> None:
    """Reserve room for a file. pycdlib leaves a hole if a stream has fewer bytes than its file."""
    base_name = Path(member.name).name
    mode = 0o100555 if member.is_program else 0o100444
    iso.add_fp(BytesIO(), member.size, iso_path, rr_name=base_name, joliet_path=f"/{member.name}", file_mode=mode)
    if "/" in member.name:
        # pycdlib places the files of folders last, unless they have a name in the root folder too. An ISO that is cut
        # off needs its grub.cfg to report the damage.
        iso.add_hard_link(iso_old_path=iso_path, iso_new_path=f"/{Path(iso_path).name}", rr_name=base_name)


def _align(iso: pycdlib.PyCdlib, iso_paths: Iterable[str]) -> None:
    """Move these files to the next block of the build host's file system, so that ISOs can share their blocks.

    pycdlib has no option for this. Its sectors are half as large as those blocks.
    """
    iso.force_consistency()
    starts = {iso.get_record(iso_path=path).extent_location() for path in iso_paths}
    added = 0  # sectors
    contents = [inode for inode in iso.inodes if inode.get_data_length()]
    for inode in sorted(contents, key=lambda inode: inode.extent_location()):
        sector = inode.extent_location()
        if sector in starts:
            added += -(sector + added) % (filecopy.BLOCK // BLOCK)
        if added:
            iso._set_inode(inode, sector + added, 0)  # also moves the directory records and boot entries
    for descriptor in filter(None, (iso.pvd, iso.joliet_vd)):
        descriptor.add_to_space_size(added * BLOCK)


def _add_bios_program(iso: pycdlib.PyCdlib) -> None:
    """Add the first boot entry, the only one that a BIOS reads. The program has no name, and precedes all files."""
    iso.add_fp(BytesIO(BIOS_PROGRAM), len(BIOS_PROGRAM), "/BIOS.;1", rr_name="bios")
    iso.add_eltorito("/BIOS.;1")
    iso.rm_hard_link(iso_path="/BIOS.;1")


def _iso_path(name: str, number: int) -> str:
    """Return the path of a file for readers that know neither Rock Ridge nor Joliet."""
    folder = f"/{name}".rpartition("/")[0]
    return f"{folder.upper()}/FILE{number:04}.;1"


_clock = threading.Lock()


@contextmanager
def _pinned_clock(mtime: int) -> Iterator[None]:
    """Make pycdlib use a fixed time, in UTC, inside the `with` block.

    Otherwise the ISO would contain the current time and the build host's time zone. The `time` module is replaced in
    pycdlib's modules only. A lock admits one thread at a time.

    Args:
        mtime: Seconds since 1970.
    """
    fixed = SimpleNamespace(
        time=lambda: float(mtime),
        gmtime=time.gmtime,
        localtime=time.gmtime,
        strftime=time.strftime,
        strptime=time.strptime,
        struct_time=time.struct_time,
    )
    modules = (pycdlib.dates, pycdlib.headervd, pycdlib.pycdlib, pycdlib.utils)
    with _clock:
        for module in modules:
            vars(module)["time"] = fixed
        try:
            yield
        finally:
            for module in modules:
                vars(module)["time"] = time
