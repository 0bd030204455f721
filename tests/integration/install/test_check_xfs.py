"""The operating system's check of XFS, with real damage on a loop device."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodebake.builder.render.overlays import OVERLAYS
from nodebake.builder.util.hashing import hash_file
from tests.support.install import xfs

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "mkfs.xfs", "unshare")]


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True)


@dataclass
class Disk:
    device: str
    folder: Path

    @contextmanager
    def mounted(self) -> Iterator[Path]:
        run("mount", "--make-private", self.device, self.folder)
        try:
            yield self.folder
        finally:
            run("umount", self.folder)

    def cut_power(self) -> None:
        """Leave the file `last` only in the log."""
        with self.mounted() as folder:
            (folder / "last").write_text("acknowledged")
            run("xfs_io", "-x", "-c", "fsync", "-c", "shutdown -f", folder / "last")

    def check(self) -> subprocess.CompletedProcess[str]:
        program = OVERLAYS / "os/usr/lib/nodebake/check-xfs"
        return subprocess.run([program, self.device, "defaults"], capture_output=True, text=True)

    def contents(self) -> dict[str, str]:
        with self.mounted() as folder:
            return {path.name: path.read_text() for path in folder.iterdir() if path.is_file()}

    def is_intact(self) -> bool:
        return subprocess.run(["xfs_repair", "-n", self.device], capture_output=True).returncode == 0


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    image = tmp_path / "image"
    image.touch()
    os.truncate(image, 320 << 20)
    run("mkfs.xfs", "-q", image)
    disk = Disk(run("losetup", "--find", "--show", image).strip(), tmp_path / "mounted")
    try:
        disk.folder.mkdir()
        with disk.mounted() as folder:
            (folder / "first").write_text("old")
        yield disk
    finally:
        run("losetup", "--detach", disk.device)
        image.unlink()


def test_a_clean_or_mounted_disk_is_not_checked(disk: Disk) -> None:
    results = [disk.check()]
    with disk.mounted() as folder:
        (folder / "last").touch()
        run("sync", folder)
        results.append(disk.check())
    assert [(result.returncode, result.stdout) for result in results] == [(0, ""), (0, "")]


def test_a_power_cut_needs_no_repair(disk: Disk) -> None:
    disk.cut_power()
    result = disk.check()
    assert (result.returncode, result.stdout) == (0, f"Nodebake: checking the file system on {disk.device}\n")
    assert disk.contents() == {"first": "old", "last": "acknowledged"}


def test_damage_that_a_mount_overlooks_is_repaired_after_a_power_cut(disk: Disk) -> None:
    xfs.lose_free_space(disk.device, group=3)
    disk.cut_power()
    result = disk.check()
    assert result.returncode == 0 and "repairing" in result.stdout
    assert disk.is_intact()
    assert disk.contents() == {"first": "old", "last": "acknowledged"}


def test_a_disk_that_does_not_mount_is_repaired(disk: Disk) -> None:
    run("xfs_db", "-x", "-c", "agi 0", "-c", "write -d magicnum 0", disk.device)
    assert "repairing" in disk.check().stdout
    assert disk.is_intact()
    assert disk.contents() == {"first": "old"}


def test_a_log_that_cannot_be_replayed_is_kept(disk: Disk) -> None:
    disk.cut_power()
    xfs.damage_log(disk.device)
    before = hash_file(Path(disk.device))
    assert disk.check().returncode != 0
    assert hash_file(Path(disk.device)) == before
