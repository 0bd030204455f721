"""The partition table of a bootable ISO."""

import subprocess
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.formats import iso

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


def test_a_partition_table_is_not_taken_for_a_tar_header(volume: Path) -> None:
    """With these sizes, tar's signed checksum of the sector is 0."""
    overwrite(volume, 0, iso.master_boot_record(200_347_648, 38 * iso.BLOCK, 4 << 20))
    assert subprocess.check_output(["bsdtar", "-xOf", volume, "small"]) == FILES[0]
