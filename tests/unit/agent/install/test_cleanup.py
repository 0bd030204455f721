from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import NamedTuple

import pytest

from recipes.agent.host.system import System
from recipes.agent.install import cleanup
from recipes.agent.install.cleanup import wipe_seed_partition  # conftest.py replaces the name in the module
from recipes.agent.protocol.errors import InstallError
from recipes.artifacts import seed
from recipes.installer import layout


class Disks(NamedTuple):
    """Two disks with two partitions each, and stand-ins for programs. / is on vda2."""

    folder: Path

    @property
    def log(self) -> list[str]:
        log = self.folder / "log"
        return log.read_text().replace(f"{self.folder}/", "").splitlines() if log.exists() else []

    def wipe(self, partition: str) -> None:
        label = self.folder / "cidata"
        label.symlink_to(self.folder / partition)
        wipe_seed_partition(label=label, devices=self.folder / "class")


@pytest.fixture
def disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disks:
    (tmp_path / "tarball").write_bytes(b"")
    for name in ("vda/vda2", "vda/vda3", "vdb/vdb2", "sr0"):
        device = tmp_path / "devices" / name
        device.mkdir(parents=True)
        if "/" in name:
            (device / "partition").write_text(f"{name[-1]}\n")
        (tmp_path / "class").mkdir(exist_ok=True)
        (tmp_path / "class" / device.name).symlink_to(device)
        seed.write({"user-data": b""}, tmp_path / "tarball", tmp_path / device.name, mtime=1)
    programs = {"findmnt": f"echo {tmp_path}/vda2", "blkdiscard": "", "sync": "", "udevadm": ""}
    (tmp_path / "programs").mkdir()
    for name, script in programs.items():
        program = tmp_path / "programs" / name
        program.write_text(f"#!/bin/sh\n{script or f'echo {name} $* >>{tmp_path}/log'}\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'programs'}:{os.environ['PATH']}")
    return Disks(tmp_path)


def test_the_seed_on_the_root_disk_is_overwritten_and_its_beginning_comes_last(disks: Disks) -> None:
    disks.wipe("vda3")
    assert disks.log == [
        "blkdiscard --zeroout --offset 1048576 vda3",
        "sync vda3",
        "blkdiscard --zeroout --length 1048576 vda3",
        "sync vda3",
        "udevadm trigger --settle vda3",
    ]


@pytest.mark.parametrize("partition", ["vdb2", "sr0"])
def test_media_on_other_disks_are_not_changed(disks: Disks, partition: str) -> None:
    disks.wipe(partition)
    assert disks.log == []


def test_the_seed_of_another_program_is_not_changed(disks: Disks) -> None:
    """For example of a cloud that writes its settings to a partition of the machine's disk."""
    data = (disks.folder / "vda3").read_bytes().replace(b"NODEBAKE", b"MKISOFS ")
    (disks.folder / "vda3").write_bytes(data)
    disks.wipe("vda3")
    assert disks.log == []


def test_a_seed_that_cannot_be_overwritten_is_an_error(disks: Disks) -> None:
    (disks.folder / "programs/blkdiscard").write_text("#!/bin/sh\necho busy >&2\nexit 1\n")
    with pytest.raises(InstallError, match="vda3, which contains secrets: busy") as refused:
        disks.wipe("vda3")
    assert refused.value.exit_code == 73


def test_copies_of_the_tarball_are_removed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "recipes.agent")
    system = System(tmp_path)
    media = tmp_path / "media"
    folders = (media, tmp_path / "var/lib/cloud/seed/nocloud")
    for folder in folders:
        folder.mkdir(parents=True)
        (folder / "node.tar").write_text("secret")
        (folder / "other").write_text("kept")
    cleanup.remove_tarball_copies(system, media)
    assert [[path.name for path in folder.iterdir()] for folder in folders] == [["other"], ["other"]]
    assert caplog.text.count("because it contains secrets") == 2


def test_the_installers_copy_of_the_tarball_is_removed(tmp_path: Path) -> None:
    tarball = tmp_path / layout.TARBALL
    tarball.parent.mkdir(parents=True)
    tarball.touch()
    cleanup.remove_tarball_copies(System(tmp_path), None)
    assert not tarball.exists()
