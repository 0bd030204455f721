"""Read the result of `doit disk` with this computer's own programs."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodebake.builder.sources.records import read_fetched
from nodebake.protocol import os_image
from nodebake.protocol.artifacts import disk_layout
from nodebake.protocol.artifacts.media import CLOUD_INIT_DOCUMENTS
from tests.conftest import copy_project
from tests.support.builder.cluster_files import SMALL, merged
from tests.support.builder.doit_runs import BuildHost, add_cluster, edited, sha256, tasks_in

pytestmark = [
    pytest.mark.built,
    pytest.mark.gate,
    pytest.mark.needs("sgdisk", "sfdisk", "mcopy", "fsck.vfat", "bsdtar"),
]

IMAGE = "disks/worker-1.raw.gz"
MIB = 1 << 20


def run(*command: str | Path) -> bytes:
    result = subprocess.run(command, capture_output=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def small(warm_cache: None, module_path: Path) -> BuildHost:
    small = add_cluster(copy_project(module_path), "small", merged(SMALL, "operatingSystem: {kernelArgs: [nosmt]}"))
    assert f"{IMAGE} | sudo dd of=/dev/sdX" in small.doit("disk:worker-1")
    small.project.share_choices("small")
    return small


@pytest.fixture(scope="module")
def raw(small: BuildHost) -> Iterator[Path]:
    path = small.project.root / "disk.raw"
    script = 'set -o pipefail; gzip -dc "$0" | dd "of=$1" bs=1M iflag=fullblock conv=sparse'
    run("bash", "-c", script, small.build / IMAGE, path)
    yield path
    path.unlink()


def test_the_esp_is_that_of_an_installed_machine(small: BuildHost, raw: Path, tmp_path: Path) -> None:
    assert b"No problems found" in run("sgdisk", "--verify", raw)
    esp, _ = json.loads(run("sfdisk", "--json", raw))["partitiontable"]["partitions"]
    partition = tmp_path / "esp"
    run("dd", f"if={raw}", f"of={partition}", "bs=1M", "skip=1", f"count={esp['size'] * 512 // MIB}", "conv=sparse")
    run("fsck.vfat", "-n", partition)
    run("mcopy", "-s", "-i", partition, "::*", tmp_path)
    [marker] = re.findall("marker=(.+)", run("bsdtar", "-xOf", seed_of(small), "nodebake.grubenv").decode())
    assert (tmp_path / marker).exists()
    assert esp["name"] == disk_layout.esp_name(marker)
    assert b"\nargs=nosmt\n" in (tmp_path / "os/a/args").read_bytes()
    assert b"\ngood=a\n" in (tmp_path / os_image.ENVIRONMENT).read_bytes()
    assert {path.name for path in tmp_path.glob("EFI/*/*")} == {"BOOTX64.EFI", "grubx64.efi", "grub.cfg"}
    digests = {file.name: file.sha256 for file in read_fetched(small.build / "os/amd64.json")}
    for name in os_image.SLOT_FILES:
        assert sha256(tmp_path / "os/a" / name) == digests[name]


def seed_of(small: BuildHost) -> Path:
    return small.build / "seeds/worker-1.iso"


def test_the_root_partition_has_the_files_of_the_seed(small: BuildHost, raw: Path) -> None:
    root = f"{raw}?offset={MIB + disk_layout.ESP_SIZE}"
    run("e2fsck", "-fn", root)
    for path in (
        disk_layout.TARBALL,
        *(f"var/lib/cloud/seed/nocloud/{name}" for name in CLOUD_INIT_DOCUMENTS),
    ):
        assert run("debugfs", "-R", f"cat {path}", root) == run("bsdtar", "-xOf", seed_of(small), Path(path).name)
    listing = run("debugfs", "-R", f"ls -p {Path(disk_layout.TARBALL).parent}", root).decode()
    assert re.findall(r"^/\d+/(\d+/\d+/\d+)/", listing, re.MULTILINE) == ["040700/0/0", "040755/0/0", "100400/0/0"]


def test_a_disk_image_is_private_signed_and_reproducible(small: BuildHost) -> None:
    image = small.build / IMAGE
    assert image.stat().st_mode & 0o777 == 0o600
    assert f"{IMAGE} of the cluster small, intact" in small.doit("verify", str(image))
    assert tasks_in(small.doit("disk:worker-1")) == set()
    digest = sha256(image)
    image.unlink()
    mask = os.umask(0o077)
    try:
        small.doit("disk:worker-1", TZ="Asia/Kathmandu")
    finally:
        os.umask(mask)
    assert sha256(image) == digest


def test_machines_share_no_uuid(small: BuildHost) -> None:
    small.doit("disk:worker-2")
    tables = [run("sh", "-c", 'gzip -dc "$0" | head -c 2048', image) for image in small.build.glob("disks/*")]
    offsets = (512 + 56, 1024 + 16, 1024 + 128 + 16)  # of the disk and its partitions (UEFI 2.10, 5.3)
    assert len({table[offset : offset + 16] for table in tables for offset in offsets}) == 6


@pytest.mark.parametrize(
    "line",
    [
        "operatingSystem: {type: none}",
        "operatingSystem: {diskEncryption: true}",
        "operatingSystem: {installDisk: {mirror: true}}",
        "media: {isoPassphrase: true}",
    ],
)
def test_an_impossible_disk_image_is_refused_before_the_build(small: BuildHost, line: str) -> None:
    with edited(small.file, lambda _: merged(SMALL, line)):
        output = small.doit("disk:control-1", fails=True)
    assert re.search(f"cannot build disk images: .*{line.partition(':')[0]}", output)
    assert tasks_in(output) == set()
