"""Format image files with the real blkid and mkfs.ext4."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.install.artifact import Artifact
from nodebake.builder.model.machine import DataDisk, MachineSettings
from nodebake.builder.render.machine import settings_files
from nodebake.protocol.exit_codes import ExitCode
from tests.support.machine import Machine

pytestmark = pytest.mark.needs("blkid", "mkfs.ext4")
SIZE = 4 << 20


@pytest.fixture
def disk(machine: Machine) -> Path:
    machine.write("/dev/vdb", "")
    os.truncate(machine.path("/dev/vdb"), SIZE)
    return machine.path("/dev/vdb")


def artifact(machine: Machine, release: str) -> Artifact:
    settings = MachineSettings(disks=(DataDisk("/dev/vdb", "ext4", "/srv/my-data"),))
    files = settings_files(settings, runs_kubelet=True, runs_api_server=False)
    return machine.artifact(release, {file.path: (file.data or b"").decode() for file in files})


def test_an_empty_disk_is_formatted_once(machine: Machine, disk: Path, services: Mock) -> None:
    assert machine.install(artifact(machine, "a")) == 0
    label = subprocess.check_output(["blkid", "-p", "-o", "value", "-s", "LABEL", disk], text=True)
    services.mount.assert_called_with([r"srv-my\x2ddata.mount"])
    assert f"What=/dev/disk/by-label/{label}" in machine.path(r"/etc/systemd/system/srv-my\x2ddata.mount").read_text()
    formatted = disk.read_bytes()
    assert machine.install(artifact(machine, "b")) == 0
    assert machine.install(machine.artifact("c")) == 0
    assert not list(machine.path("/etc/systemd/system").glob("srv*"))
    assert disk.read_bytes() == formatted


def test_a_disk_that_returns_hides_no_file(machine: Machine, disk: Path) -> None:
    assert machine.install(artifact(machine, "a")) == 0
    assert machine.install(machine.artifact("b")) == 0
    machine.write("/srv/my-data/volume/file", "written while the disk was not mounted")
    assert machine.install(artifact(machine, "c")) == ExitCode.UNUSABLE_DISK
    machine.path("/srv/my-data/volume/file").unlink()
    assert machine.install(artifact(machine, "c")) == 0


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("mkfs.ext4 -q dev/vdb", "but has ext4"),
        (f"printf x | dd of=dev/vdb bs=1 seek={SIZE - 9} conv=notrunc", "but has unknown data"),
        ("mkdir -p srv/my-data/old", "would hide /srv/my-data"),
        ("rm dev/vdb", "No such file"),
    ],
)
def test_data_is_never_touched(
    machine: Machine, disk: Path, script: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    subprocess.run(["sh", "-c", script], cwd=machine.root, check=True, capture_output=True)
    before = disk.exists() and disk.read_bytes()
    assert machine.install(artifact(machine, "a")) == ExitCode.UNUSABLE_DISK
    assert reason in capsys.readouterr().err
    assert (disk.exists() and disk.read_bytes()) == before
    assert not machine.path("/etc/nodebake").exists()
