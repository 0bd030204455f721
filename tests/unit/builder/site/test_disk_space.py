"""The disk space that the summary prints and the installer requires."""

import gzip
import json
from pathlib import Path

import pytest

from nodebake.builder.artifacts import served_images
from nodebake.builder.commands import report
from nodebake.builder.model.files import File
from nodebake.builder.site import disk_space
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.steps.machines import Seeds
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.images.image_archive import unpacked_size
from nodebake.protocol.images.image_catalog import BakedBlob, Catalog
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged

GIB = 1 << 30
SITE = f"""{FILE}  - {{name: worker-1, role: worker, address: 192.168.10.21}}
pools:
  - {{name: gpu, role: worker, count: 2, firstAddress: 192.168.10.31}}
"""


def built(folder: Path, *lines: str, pinned: int = 0, limited: int = 0) -> Build:
    """Return a build with two uncompressed images of these GiB: one for all nodes, and one for the pool gpu."""
    host = Host(folder)
    for role, in_pool in (("control-plane", limited), ("worker", 0)):
        host.set_payload("a" * 64, role)
        path = folder / f"build/ha/payloads/{role}-amd64.json"
        record = json.loads(path.read_text())
        record["blobs"][0]["part"][2] = (pinned + in_pool) * GIB
        path.write_text(json.dumps(record | {"containerd": {"": 2 * pinned * GIB, "gpu": 2 * in_pool * GIB}}))
    return host.create_build(host.file("ha.yaml", merged(SITE, *lines)))


def rows(build: Build) -> list[str]:
    return [" ".join(line.split()) for line in report.disk_needs(build, build.cluster.nodes).strip().splitlines()[1:]]


def test_a_cluster_without_images_needs_the_smallest_disk(tmp_path: Path) -> None:
    assert rows(built(tmp_path)) == [
        "control-plane 8 GiB 2 GiB control-1",
        "worker 8 GiB 2 GiB worker-1, gpu-1 to gpu-2",
    ]


def test_an_update_needs_three_times_the_size_of_an_image(tmp_path: Path) -> None:
    """The disk has 702 GiB of data below the kubelet's threshold, the boot partition, and 32 GiB for etcd."""
    assert rows(built(tmp_path, pinned=100)) == [
        "control-plane 866 GiB 302 GiB control-1",
        "worker 828 GiB 302 GiB worker-1, gpu-1 to gpu-2",
    ]


def test_an_image_for_one_pool_takes_no_space_on_other_workers(tmp_path: Path) -> None:
    assert rows(built(tmp_path, limited=10)) == [
        "control-plane 73 GiB 22 GiB control-1",
        "worker 8 GiB 2 GiB worker-1",
        "worker 52 GiB 22 GiB gpu-1 to gpu-2",
    ]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("operatingSystem: {disks: [{device: /dev/disk/by-id/a, mountPoint: /var/lib/containerd}]}", (513, 202)),
        ("operatingSystem: {disks: [{device: /dev/disk/by-id/a, mountPoint: /var/lib/etcd}]}", (828, 302)),
        ("media: {type: thin}", (984, 302)),
    ],
)
def test_data_disks_and_thin_media_count(tmp_path: Path, line: str, expected: tuple[int, int]) -> None:
    build = built(tmp_path, line, pinned=100)
    assert disk_space.need(build, build.cluster.node("control-1")) == expected


def test_a_disk_rule_must_allow_the_size(tmp_path: Path) -> None:
    build = built(tmp_path, "operatingSystem: {installDisk: {maxSize: 52Gi}}", limited=10)
    assert Seeds(build)._disk_gib(build.cluster.node("gpu-1")) == 52
    with pytest.raises(BakeError, match=r"(?s)ha.yaml:\d+:\d+.*control-1 .* need 73 GiB.*raise maxSize"):
        Seeds(build)._disk_gib(build.cluster.node("control-1"))


def test_containerd_keeps_each_layer_and_its_files() -> None:
    blobs = {
        "plain": BakedBlob("plain", 10, (), unpacked_size(b"we", 10)),
        "compressed": BakedBlob("compressed", 100, (), unpacked_size(gzip.compress(b"")[:2], 100)),
        "limited": BakedBlob("limited", 1000, ("gpu",), 1000),
    }
    catalog = Catalog(pinned={"app": ["plain", "compressed"]}, blobs=blobs)
    assert served_images.containerd_bytes([File("/images.json", data=catalog.encode())]) == {"": 420, "gpu": 2000}
    assert catalog.containerd_bytes(["plain", "compressed"], stored=["compressed"]) == 320
