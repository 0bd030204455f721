"""Partition tables, against sfdisk and sgdisk, which know nothing of ours."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from uuid import UUID

import pytest

from recipes.formats import gpt
from recipes.formats.gpt import SECTOR, Partition, Table
from recipes.util.errors import BakeError
from tests.support.disk_images import MIB, SECTORS, partitioned


def test_a_table_from_sfdisk_survives_reading_and_writing(tmp_path: Path) -> None:
    disk = partitioned(tmp_path / "disk")
    table = gpt.read(disk)
    assert {number: (part.start, part.length) for number, part in table.partitions.items()} == {
        14: (2048, 6144),
        15: (8192, 8192),
        1: (16384, 30720),
    }
    assert table.partitions[15].name == "EFI äö"
    assert table.partitions[1].kind == gpt.ROOT["amd64"]
    written = disk.read_bytes()
    assert table.head(SECTORS) == written[: gpt.FIRST * SECTOR]
    assert table.tail(SECTORS) == written[-gpt.LAST * SECTOR :]


def test_sfdisk_and_sgdisk_accept_a_new_table(tmp_path: Path) -> None:
    identifier = UUID("11111111-2222-3333-4444-555555555555")
    table = Table(identifier, {3: Partition(gpt.LINUX, UUID(int=7), 2048, 4096, name="seed")})
    disk = tmp_path / "disk"
    disk.write_bytes(table.head(SECTORS) + bytes((SECTORS - gpt.FIRST - gpt.LAST) * SECTOR) + table.tail(SECTORS))
    dumped = json.loads(subprocess.run(["sfdisk", "--json", disk], capture_output=True, check=True).stdout)
    dump = dumped["partitiontable"]
    assert (dump["label"], dump["id"].lower()) == ("gpt", str(identifier))
    assert [(part["node"][-1], part["start"], part["size"], part["name"]) for part in dump["partitions"]] == [
        ("3", 2048, 4096, "seed")
    ]
    assert dump["partitions"][0]["type"].lower() == str(gpt.LINUX)
    verified = subprocess.run(["sgdisk", "--verify", disk], capture_output=True, text=True).stdout
    assert "No problems found" in verified
    assert gpt.read(disk).partitions == table.partitions


@pytest.mark.parametrize(
    ("at", "message"),
    [(SECTOR, "not a raw disk image"), (SECTOR + 56, "damaged"), (2 * SECTOR + 40, "damaged")],
    ids=["signature", "header", "entry"],
)
def test_a_damaged_table_is_an_error(at: int, message: str, tmp_path: Path) -> None:
    disk = partitioned(tmp_path / "disk")
    with disk.open("r+b") as file:
        file.seek(at)
        file.write(b"!")
    with pytest.raises(BakeError, match=message):
        gpt.read(disk)


def test_an_incomplete_image_is_an_error(tmp_path: Path) -> None:
    disk = partitioned(tmp_path / "disk")
    with disk.open("r+b") as file:
        file.truncate(16 * MIB)
    with pytest.raises(BakeError, match="the image is incomplete"):
        gpt.read(disk)


def test_an_image_without_a_table_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "disk").write_bytes(b"QFI\xfb")
    with pytest.raises(BakeError, match="not a raw disk image") as caught:
        gpt.read(tmp_path / "disk")
    assert "qemu-img convert" in (caught.value.remedy or "")
