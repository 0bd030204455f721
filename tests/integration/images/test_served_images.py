"""Test that baked and added container images follow the same rules, and that control planes serve both."""

import bz2
import gzip
import hashlib
import json
import lzma
import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import zstandard

from nodebake.agent.content import images as added
from nodebake.agent.content.client import ContentError
from nodebake.builder.credentials.profiles import CONTENT_CA, PKI
from nodebake.builder.model.files import Image
from nodebake.builder.sources import images as baked
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_archive import read_archive
from tests.lab.harness.workload import write_image
from tests.support import samples
from tests.support.content_service.content import add_generation, certificate, client, serving, switch_to
from tests.support.images.image_archives import directory_of, docker, merged, oci, tar_of
from tests.support.machines.layout import Layout, on_loopback

NODE = "system:node:worker-1"
GPU_NODE = "system:node:gpu-1"


def bake(plane: Layout, archive: Path, arch: str = "amd64") -> list[Image]:
    folder = plane.root.parent
    host = BuildHost(build=folder / "build", progress=Lines(), choices=StateFile(folder / "choices.json"))
    listed, _ = baked._operators_archive(archive, "arm64" if arch == "arm64" else "amd64", plane.cluster, host)
    return [image for image in listed.values() if image]


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Layout]:
    """The only control plane of a cluster with amd64 and arm64 nodes. Its payload has images."""
    folder = tmp_path_factory.mktemp("served")
    single = samples.single()
    gpu = samples.node("gpu-1", "worker", 31)._replace(arch="arm64", pool="gpu")
    nodes = (*single.nodes, samples.node("worker-1", "worker", 21), gpu)
    cluster = on_loopback(replace(single, nodes=nodes, image_pools=(("cuda.tar", ("gpu",)),)))
    plane = Layout(folder / "plane", cluster, cluster.nodes[0])
    (folder / "data").write_bytes(os.urandom(100_000).hex().encode())
    amd64 = bake(plane, write_image(folder / "app.tar", "ghcr.io/team/app:1", {"data": folder / "data"}))
    amd64 += bake(plane, tar_of(folder / "amd64.tar", docker(["both:1"])))
    arm64 = bake(plane, tar_of(folder / "arm64.tar", docker(["both:1"], "arm64")), "arm64")
    [cuda] = bake(plane, tar_of(folder / "cuda.tar", {**docker(["cuda:1"], "arm64"), "l/layer.tar": b"gpu"}), "arm64")
    switch_to(
        plane.root, add_generation(plane.root, [], {"amd64": amd64, "arm64": [*arm64, replace(cuda, pools=("gpu",))]})
    )
    with serving(plane):
        yield plane


def skopeo(plane: Layout, folder: Path, user: str, *arguments: str) -> str:
    """Run skopeo as a node or as "root". In the arguments, REGISTRY stands for the control plane."""
    shutil.copy(plane.path(CONTENT_CA), folder / "ca.crt")
    node_file = certificate(plane, user)  # has the key too
    for ending, source in (("cert", "crt"), ("key", "key")):
        file = plane.path(f"{PKI}/content.{source}") if user == "root" else node_file
        shutil.copy(file, folder / f"client.{ending}")
    words = [word.replace("REGISTRY", f"docker://{plane.node.address}:6444") for word in arguments]
    flags = ["--src-cert-dir", "--dest-cert-dir"] if words[0] == "copy" else ["--cert-dir"]
    command = ["skopeo", "--insecure-policy", words[0], *(f"{flag}={folder}" for flag in flags), *words[1:]]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.needs("skopeo")
def test_skopeo_inspects_and_copies_baked_and_added_images(plane: Layout, tmp_path: Path) -> None:
    app = "REGISTRY/ghcr.io/team/app"
    # The push must upload the layer, although the payload has the same layer.
    skopeo(plane, tmp_path, "root", "copy", "--override-arch=amd64", f"{app}:1", f"{app}:2")
    for tag in ("1", "2"):
        report = json.loads(skopeo(plane, tmp_path, NODE, "inspect", "--override-arch=amd64", f"{app}:{tag}"))
        assert (report["RepoTags"], report["Architecture"]) == (["1", "2"], "amd64")
    skopeo(plane, tmp_path, NODE, "copy", "--override-arch=amd64", f"{app}:1", f"dir:{tmp_path}/pulled")
    data = (plane.root.parent / "data").read_bytes()
    assert any(data in file.read_bytes() for file in (tmp_path / "pulled").iterdir())


@pytest.mark.needs("skopeo")
@pytest.mark.parametrize("arch", ["amd64", "arm64"])
def test_each_architecture_gets_its_own_baked_image(plane: Layout, tmp_path: Path, arch: str) -> None:
    report = json.loads(skopeo(plane, tmp_path, NODE, "inspect", f"--override-arch={arch}", "REGISTRY/both:1"))
    assert report["Architecture"] == arch


def test_a_baked_image_for_one_of_two_architectures_is_served_as_an_index(plane: Layout) -> None:
    index = client(plane, NODE).call("GET", "/v2/team/app/manifests/1?ns=ghcr.io")
    assert [entry["platform"]["architecture"] for entry in index["manifests"]] == ["amd64"]


def test_only_the_nodes_of_its_pools_get_a_limited_image(plane: Layout) -> None:
    member = client(plane, GPU_NODE)
    manifest = member.call("GET", "/v2/cuda/manifests/1")["manifests"][0]["digest"]
    layer = member.call("GET", f"/v2/cuda/manifests/{manifest}")["layers"][0]["digest"]
    assert member.send("GET", f"/v2/cuda/blobs/{layer}") == b"gpu"
    with pytest.raises(ContentError, match="limited to the pools gpu"):
        client(plane, NODE).send("GET", "/v2/cuda/manifests/1")
    for path in (f"manifests/{manifest}", f"blobs/{layer}", "tags/list"):
        with pytest.raises(ContentError, match=r"not have|has no copy"):
            client(plane, NODE).send("GET", f"/v2/cuda/{path}")


def test_a_compressed_layer_keeps_its_digest_and_can_be_resumed(plane: Layout) -> None:
    [original] = read_archive(plane.root.parent / "app.tar", ["amd64"]).images
    node = client(plane, NODE)
    layer = node.call("GET", f"/v2/app/manifests/sha256:{original.digest}")["layers"][0]["digest"]
    assert not plane.path(f"{paths.BLOBS}/{layer.removeprefix('sha256:')}").exists()
    content = node.send("GET", f"/v2/app/blobs/{layer}")
    assert f"sha256:{hashlib.sha256(content).hexdigest()}" == layer
    node.headers["Accept-Encoding"] = "gzip;q=0"
    assert node.send("GET", f"/v2/app/blobs/{layer}") == content
    node.headers["Accept-Encoding"] = "zstd;q=1.0, gzip;q=0.8, deflate;q=0.5"  # as containerd sends it
    assert gzip.decompress(node.send("GET", f"/v2/app/blobs/{layer}")) == content
    node.headers["Range"] = "bytes=70000-"
    assert node.send("GET", f"/v2/app/blobs/{layer}") == content[70_000:]


def test_the_running_service_has_the_images_of_all_kept_generations(plane: Layout, tmp_path: Path) -> None:
    def archive(layer: bytes, *names: str) -> Path:
        return tar_of(tmp_path / "a.tar", {**docker(list(names)), "l/layer.tar": layer})

    def generation(layer: bytes, *names: str, pools: tuple[str, ...] = ()) -> Path:
        images = [replace(image, pools=pools) for image in bake(plane, archive(layer, *names))]
        return add_generation(plane.root, [], {"amd64": images})

    def pull(tag: str, user: str = NODE) -> bytes:
        node = client(plane, user)
        layer = node.call("GET", f"/v2/kept/manifests/{tag}")["layers"][0]["digest"]
        return node.send("GET", f"/v2/kept/blobs/{layer}")

    original = plane.path(f"{paths.CURRENT_PAYLOAD}/{image_catalog.FILE}").resolve().parent
    old = generation(b"old", "kept:1", "kept:latest", "kept:added")
    new = generation(b"new", "kept:2", "kept:latest")
    generation(b"limited", "kept:gpu", pools=("gpu",))
    for current, latest in ((new, b"new"), (old, b"old"), (original, b"new")):
        switch_to(plane.root, current)
        assert [pull("1"), pull("2"), pull("latest")] == [b"old", b"new", latest]
    assert pull("gpu", GPU_NODE) == b"limited"
    with pytest.raises(ContentError, match="limited to the pools gpu"):
        pull("gpu")
    added.add(client(plane), archive(b"added", "kept:added"))
    assert pull("added") == b"added"
    shutil.rmtree(old)
    with pytest.raises(ContentError, match="does not have"):
        pull("1")
    assert pull("added") == b"added"


def test_a_baked_image_is_neither_replaced_nor_removed(plane: Layout, tmp_path: Path) -> None:
    with pytest.raises(ContentError, match="comes from the build"):
        added.add(client(plane), tar_of(tmp_path / "app.tar", oci("ghcr.io/team/app:1")))
    with pytest.raises(ContentError, match="comes from the build"):
        added.remove(client(plane), "ghcr.io/team/app:1")


def test_a_working_tag_is_not_replaced_by_another_architecture(plane: Layout, tmp_path: Path) -> None:
    root = client(plane)
    added.add(root, tar_of(tmp_path / "a.tar", docker(["works:1"])))
    manifest = root.send("GET", "/v2/works/manifests/1")
    for arch, reason in (("arm64", "is not for amd64"), ("s390x", "is for s390x, but the machines are amd64, arm64")):
        with pytest.raises(AgentError, match=reason):
            added.add(root, tar_of(tmp_path / "a.tar", docker(["works:1"], arch)))
    members = oci("docker.io/library/works:1", "s390x")
    blobs = {name.rpartition("/")[2]: data for name, data in members.items() if name.startswith("blobs/")}
    for digest, data in blobs.items():  # as a push does
        root.send("POST", f"/v2/works/blobs/uploads/?digest=sha256:{digest}", data)
    with pytest.raises(ContentError, match="is for s390x, but the machines are"):
        root.send("PUT", "/v2/works/manifests/1", list(blobs.values())[-1])
    assert root.send("GET", "/v2/works/manifests/1") == manifest


def test_a_control_plane_names_what_it_does_not_add(plane: Layout, tmp_path: Path, caplog) -> None:
    members = merged(oci("surplus:1"), oci("latest"), oci("foreign:1", "s390x"))
    assert added.add(client(plane), tar_of(tmp_path / "a.tar", members)) == ["docker.io/library/surplus:1"]
    assert "a.tar: the image docker.io/library/foreign:1 is for s390x" in caplog.text
    with pytest.raises(AgentError, match=r"it is a directory.* tar -C"):
        added.add(client(plane), directory_of(tmp_path / "layout", members))


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress, zstandard.compress])
def test_the_same_archives_are_baked_and_added(plane: Layout, tmp_path: Path, compress: type[bytes]) -> None:
    archive = tar_of(tmp_path / "archive", docker(["many:1", "many:2", "many:3"]))
    plain = archive.read_bytes()
    archive.write_bytes(compress(plain))
    images = bake(plane, archive)
    assert [image.reference for image in images] == added.add(client(plane), archive)
    assert client(plane, NODE).call("GET", "/v2/many/tags/list?n=1&last=1") == {"name": "many", "tags": ["2"]}
    archive.write_bytes(compress(plain[:1030]))
    with pytest.raises(BakeError) as baking:
        bake(plane, archive)
    with pytest.raises(AgentError) as adding:
        added.add(client(plane), archive)
    assert baking.value.problem.partition(": ")[2] in str(adding.value)


@pytest.mark.slow
def test_a_compressed_archive_is_read_twice_however_many_layers_it_has(plane: Layout, tmp_path: Path) -> None:
    def bytes_read() -> int:
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    layers = {f"{number}.tar": os.urandom(200_000) for number in range(16)}
    manifest = [{"Config": "c.json", "RepoTags": ["layers:1"], "Layers": list(reversed(layers))}]
    archive = tar_of(tmp_path / "a.tar.gz", {**docker([]), **layers, "manifest.json": json.dumps(manifest).encode()})
    archive.write_bytes(gzip.compress(archive.read_bytes(), 1))
    root = client(plane)
    before = bytes_read()
    added.add(root, archive)
    assert bytes_read() - before < 3 * archive.stat().st_size
