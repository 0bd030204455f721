"""Test the repair of the ESP with a real FAT image. Only mounting is replaced, because it needs root."""

import os
import subprocess
from pathlib import Path

import pytest

from nodebake.agent.host import slots
from nodebake.agent.host.system import System
from nodebake.protocol.errors import UpdateError

pytestmark = pytest.mark.needs("mkfs.vfat", "fsck.vfat", "mcopy")


@pytest.fixture
def image(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for folder in ("bin", "dev/disk/by-partuuid", "proc", "run"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "proc/cmdline").write_text("nodebake.esp=1234 nodebake.slot=a\n")
    for name, script in {"mount": 'mcopy -s -i "$5" "::*" "$6"', "umount": ":"}.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}:/usr/sbin")
    image = tmp_path / "dev/disk/by-partuuid/1234"
    subprocess.run(["mkfs.vfat", "-C", image, "512"], check=True)
    for name in ("GOOD", "PARTIAL"):
        subprocess.run(["mcopy", "-i", image, "-", f"::{name}"], input=b"x" * 9000, check=True)
    return image


def test_the_clusters_that_a_power_cut_has_lost_are_freed(image: Path, tmp_path: Path) -> None:
    image.write_bytes(image.read_bytes().replace(b"PARTIAL", b"\xe5ARTIAL"))  # deletes only the folder's entry
    assert subprocess.run(["fsck.vfat", "-n", image]).returncode == 1
    with slots.mounted(System(tmp_path)) as [esp]:
        assert {file.name: file.stat().st_size for file in esp.iterdir()} == {"GOOD": 9000}
    assert subprocess.run(["fsck.vfat", "-n", image]).returncode == 0


def test_a_partition_without_a_file_system_is_reported(image: Path, tmp_path: Path) -> None:
    image.write_bytes(bytes(4096))
    with pytest.raises(UpdateError, match="cannot use the EFI system partition"):
        slots.commit(System(tmp_path))
