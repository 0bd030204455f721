"""Locate the files in ISO 9660 volumes, damaged and hostile ones included."""

from __future__ import annotations

import os
import struct
import subprocess
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.formats import iso
from nodebake.protocol.untrusted import InvalidArchive

ROOT_FOLDER = 16 * 2048 + 156  # offset of its record in the primary volume descriptor
FILES = (b"small", b"large" * 40_000)


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    (tmp_path / "large").write_bytes(FILES[1])
    contents: dict[str, bytes | Path] = {"small": FILES[0], "large": tmp_path / "large"}
    return seed.write_iso(contents, tmp_path / "volume.iso", label="cidata", mtime=0)


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def both_orders(number: int) -> bytes:
    return struct.pack("<I", number) + struct.pack(">I", number)


def test_files_are_found(volume: Path) -> None:
    files = iso.read(volume)
    data = volume.read_bytes()
    assert files.size == len(data)
    assert [data[start : start + length] for start, length in (files.files["small"], files.files["large"])] == [*FILES]


def test_a_volume_may_be_followed_by_other_data(volume: Path) -> None:
    expected = iso.read(volume)
    os.truncate(volume, expected.size + 1_000_000)
    assert iso.read(volume) == expected


def test_a_volume_that_was_cut_off_is_refused(volume: Path) -> None:
    os.truncate(volume, volume.stat().st_size - 2048)
    with pytest.raises(InvalidArchive, match="damaged or cut off"):
        iso.read(volume)


def test_a_huge_folder_is_not_read(volume: Path) -> None:
    os.truncate(volume, 1 << 30)
    overwrite(volume, ROOT_FOLDER + 10, both_orders(1 << 29))
    with pytest.raises(InvalidArchive, match="too many files"):
        iso.read(volume)


def test_files_that_overlap_are_refused(volume: Path) -> None:
    data = volume.read_bytes()
    small, large = (data.index(f"FILE000{number}.;1".encode()) - 33 for number in (0, 1))
    overwrite(volume, small + 2, data[large + 2 : large + 18])  # offset and length
    with pytest.raises(InvalidArchive, match="damaged or cut off"):
        iso.read(volume)


def test_a_partition_table_is_not_taken_for_a_tar_header(volume: Path) -> None:
    """With these sizes, tar's signed checksum of the sector is 0."""
    overwrite(volume, 0, iso.master_boot_record(200_347_648, 38 * iso.BLOCK, 4 << 20))
    assert subprocess.check_output(["bsdtar", "-xOf", volume, "small"]) == FILES[0]
