"""The disk that disk images begin with. Made for real, which takes minutes, only with `-m long`."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path

import pytest

from recipes.artifacts import base_image
from recipes.formats import gpt
from recipes.formats.gpt import SECTOR
from recipes.model.cluster import Arch, BaseImage
from recipes.model.files import Fetched, Origin
from recipes.sources.build_host import BuildHost
from recipes.sources.debian import packages
from recipes.util.errors import BakeError
from recipes.util.hashing import hash_file
from recipes.util.statefile import StateFile
from tests.support import samples
from tests.support.disk_images import partitioned
from tests.support.progress import RecordedProgress

MTIME = int(datetime(2026, 11, 1, tzinfo=UTC).timestamp())


def build_host(tmp_path: Path) -> BuildHost:
    return BuildHost(
        build=tmp_path / "build", progress=RecordedProgress(), choices=StateFile(tmp_path / "choices.json")
    )


# ---- what a build host lacks ----------------------------------------------------------------------------------------


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A PATH of the test's own."""
    folder = tmp_path / "programs"
    folder.mkdir()
    monkeypatch.setenv("PATH", str(folder))
    return folder


def add(programs: Path, name: str, text: str = "") -> None:
    (programs / name).write_text(f"#!/bin/sh\n{text}\n")
    (programs / name).chmod(0o755)


def test_the_error_names_the_packages_of_missing_programs(programs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1234)
    with pytest.raises(BakeError, match="mmdebstrap and uidmap not found") as caught:
        base_image.check("amd64")
    assert "apt install mmdebstrap uidmap" in (caught.value.remedy or "")
    add(programs, "mmdebstrap")
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(base_image, "native_arch", lambda: "amd64")
    base_image.check("amd64")


def test_a_user_without_subordinate_ids_gets_the_command_to_add_them(
    programs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(programs, "mmdebstrap")
    add(programs, "newuidmap")
    monkeypatch.setattr("os.geteuid", lambda: 1234)
    monkeypatch.setattr("getpass.getuser", lambda: "nobody-of-that-name")
    with pytest.raises(BakeError, match="no subordinate user IDs") as caught:
        base_image.check("amd64")
    assert "usermod --add-subuids" in (caught.value.remedy or "")


def test_another_architecture_needs_an_emulator(programs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add(programs, "mmdebstrap")
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(base_image, "native_arch", lambda: "amd64")
    monkeypatch.setattr(base_image, "_MACHINE", {"arm64": "no-such-machine"})
    with pytest.raises(BakeError, match="arch-test not found on this build host") as caught:
        base_image.check("arm64")
    assert "apt install arch-test" in (caught.value.remedy or "")
    add(programs, "arch-test")
    with pytest.raises(BakeError, match="cannot run arm64 programs") as caught:
        base_image.check("arm64")
    assert "qemu-user-static" in (caught.value.remedy or "")


def test_errors_of_mmdebstrap_are_reported(tmp_path: Path, programs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add(programs, "mmdebstrap", "echo 'I: running' >&2; echo 'E: unable to unshare' >&2; exit 25")
    nothing: Callable[..., list[Fetched]] = lambda *_: []  # noqa: E731
    monkeypatch.setattr(packages, "obtain_system", nothing)
    monkeypatch.setattr(packages, "unpacked", lambda *_: nullcontext(tmp_path))
    monkeypatch.setattr(base_image, "_loader_files", lambda *_: {})
    monkeypatch.setattr(base_image, "native_arch", lambda: "amd64")
    monkeypatch.setattr("os.geteuid", lambda: 0)
    with pytest.raises(BakeError, match="unable to unshare") as caught:
        base_image.make(samples.ha(), "amd64", tmp_path / "made.raw", build_host(tmp_path), mtime=MTIME)
    assert "running" not in str(caught.value) and "root" in (caught.value.remedy or "")
    assert not (tmp_path / "made.raw").exists()


# ---- the operator's image -------------------------------------------------------------------------------------------


def test_an_operator_s_base_image_is_used_unchanged(tmp_path: Path) -> None:
    disk = partitioned(tmp_path / "disk.raw")
    sha256 = hash_file(disk)
    size = disk.stat().st_size
    expected = Fetched("base-amd64", disk, sha256, size, Origin("base", "", "operator"))
    for said in (None, sha256):
        assert base_image.fetched(BaseImage("amd64", str(disk), said), build_host(tmp_path)) == expected


def test_a_base_image_with_another_digest_is_refused(tmp_path: Path) -> None:
    disk = partitioned(tmp_path / "disk.raw")
    with pytest.raises(BakeError, match="its SHA-256 is"):
        base_image.fetched(BaseImage("amd64", str(disk), "0" * 64), build_host(tmp_path))
    disk.write_bytes(b"QFI\xfb")
    with pytest.raises(BakeError, match="not a raw disk image"):
        base_image.fetched(BaseImage("amd64", str(disk)), build_host(tmp_path))


# ---- built from Debian packages -------------------------------------------------------------------------------------


@pytest.mark.long
def test_two_build_hosts_make_the_same_base_image(tmp_path: Path) -> None:
    """Both use the same locked packages. The image contains no machine's ID, host keys or random seed."""
    arch: Arch = "amd64"
    base_image.check(arch)
    disks = []
    for name in ("one", "two"):
        host = build_host(tmp_path)
        host.build = tmp_path / name
        disks.append(base_image.make(samples.ha(), arch, host.build / "disk.raw", host, mtime=MTIME))
    assert disks[0].sha256 == disks[1].sha256 == hash_file(disks[1].path)
    disk = disks[0].path
    assert "No problems found" in subprocess.run(["sgdisk", "--verify", disk], capture_output=True, text=True).stdout

    esp, root = gpt.read(disk).partitions.values()
    for part, name in ((esp, "esp"), (root, "root")):
        with disk.open("rb") as file, (tmp_path / name).open("wb") as out:
            file.seek(part.start * SECTOR)
            out.write(file.read(part.length * SECTOR))
    listed = subprocess.run(["mdir", "-/", "-b", "-i", tmp_path / "esp"], capture_output=True, text=True, check=True)
    assert {line.removeprefix("::/") for line in listed.stdout.split() if not line.endswith("/")} == {
        "EFI/BOOT/BOOTX64.EFI",
        "EFI/BOOT/GRUBX64.EFI",
        "EFI/DEBIAN/GRUB.CFG",
    }
    assert subprocess.run(["e2fsck", "-fn", tmp_path / "root"], capture_output=True).returncode == 0

    def debugfs(command: str) -> str:
        return subprocess.run(["debugfs", "-R", command, tmp_path / "root"], capture_output=True, text=True).stdout

    assert debugfs("cat /etc/machine-id") == debugfs("cat /etc/apt/sources.list") == ""
    assert "ssh_host" not in debugfs("ls /etc/ssh") and "hostname" not in debugfs("ls /etc").split()
    assert "random-seed" not in debugfs("ls /var/lib/systemd")
    for link in ("/vmlinuz", "/initrd.img", "/vmlinuz.old", "/initrd.img.old"):
        assert f'"boot/{link[1:].removesuffix(".old")}' in debugfs(f"stat {link}")
    locked = json.loads((tmp_path / "choices.json").read_text())[packages.SECTION]
    assert [key.split()[1] for key in locked] == ["only", "whole", "whole"]
