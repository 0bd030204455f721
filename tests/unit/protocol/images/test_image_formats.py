"""Archives are read as their tools write them, with one rule for names, and an error says what another file is."""

import bz2
import gzip
import hashlib
import json
import lzma
import subprocess
import tarfile
import zipfile

import pytest
import zstandard

from nodebake.protocol.images import image_files
from nodebake.protocol.images.image_archive import Unnamed, read_archive
from nodebake.protocol.images.image_names import NAME, REF_NAME, near_misses
from nodebake.protocol.untrusted import InvalidArchive
from tests.support.images.image_archives import (
    INDEX,
    LAYER,
    MANIFEST,
    config_of,
    directory_of,
    docker,
    merged,
    oci,
    tar_of,
)

APP = "r.example/team/app:1"
OWN = json.loads(oci("a")["index.json"])["manifests"][0]["digest"]
COMPRESSORS = [gzip.compress, bz2.compress, lzma.compress, zstandard.compress]


def read(path, name=""):
    """Return the names of the images, and the reasons of the omissions."""
    images, omissions = read_archive(path, ["amd64"], name=name)
    return [image.name for image in images], [omission.reason for omission in omissions]


@pytest.fixture
def tar(tmp_path):
    return lambda members, *extra: tar_of(tmp_path / "a.tar", members, *extra)


@pytest.mark.parametrize("write", [oci, lambda name: docker([name])])
@pytest.mark.parametrize(
    ("written", "name"),
    [
        ("nginx:1", "docker.io/library/nginx:1"),
        ("team/app:1", "docker.io/team/app:1"),
        ("index.docker.io/library/nginx:1", "docker.io/library/nginx:1"),
        ("r.example/app", "r.example/app:latest"),
        ("localhost/app:1", "localhost/app:1"),
    ],
)
def test_all_formats_have_the_same_rule_for_names(tar, write, written, name):
    assert read(tar(write(written))) == ([name], [])


def test_a_name_with_a_tag_and_a_digest_gives_both(tar):
    assert read(tar(oci(f"{APP}@{OWN}")))[0] == [f"r.example/team/app@{OWN}", APP]


@pytest.mark.parametrize("surplus", ["", "latest", "1.0", f"sha256:{'a' * 64}"])
def test_a_surplus_tag_or_id_loses_nothing(tar, surplus):
    assert read(tar(merged(oci(surplus), oci(APP)))) == ([APP], [])
    assert read(tar(docker([surplus, APP]))) == ([APP], [])


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (oci("1.0", layer=b"other"), "has only the tag or ID '1.0'"),
        (oci("", layer=b"other"), "has no name"),
        (oci("r.example/App:1"), "is not a valid image name"),
        (oci(f"r.example/app@sha256:{'a' * 64}"), "has the digest"),
        (oci("r.example/arm:1", "arm64"), "is for arm64"),
        (oci(APP, "s390x"), "is for s390x"),
        ({"index.json": oci("", layer=b"other")["index.json"]}, "is incomplete"),
    ],
)
def test_an_unusable_entry_is_named_and_spoils_no_other(tar, other, reason):
    names, [omission] = read(tar(merged(other, oci(APP))))
    assert names == [APP] and reason in omission


def test_one_name_cannot_have_two_images(tar):
    with pytest.raises(InvalidArchive, match="two different images"):
        read(tar(merged(oci("app:1"), oci("docker.io/library/app:1", layer=b"other"))))


def test_only_a_single_image_can_be_renamed(tar):
    assert read(tar(docker(["localhost/a:1", "localhost/a:2"])), APP) == ([APP], [])
    with pytest.raises(InvalidArchive, match="contains 2 images"):
        read(tar(merged(oci("a:1"), oci("b:1", layer=b"other"))), APP)


@pytest.mark.parametrize("compress", COMPRESSORS)
def test_each_compression_of_docker_load_is_read_and_checked(tar, compress):
    path = tar(oci(APP))
    packed = compress(path.read_bytes())
    path.write_bytes(packed)
    assert read(path) == ([APP], [])
    for damaged in (packed[: len(packed) // 2], packed[:20] + bytes(40) + packed[60:]):
        path.write_bytes(damaged)
        with pytest.raises(InvalidArchive):
            read(path)


def test_a_layer_that_containerd_cannot_unpack_is_refused(tar):
    with pytest.raises(InvalidArchive, match="compressed with xz"):
        read(tar({**docker([APP]), "l/layer.tar": lzma.compress(b"layer")}))


class Layout(dict):
    def blob(self, media_type, content, **fields):
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        digest = hashlib.sha256(data).hexdigest()
        self[f"blobs/sha256/{digest}"] = data
        return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(data), **fields}

    def manifest(self, config_type, config, layer_type, layer, **fields):
        content = {"config": self.blob(config_type, config), "layers": [self.blob(layer_type, layer)]}
        return self.blob(MANIFEST, content, **fields)

    def image(self, arch):
        platform = {"os": "linux", "architecture": arch}
        config_type = "application/vnd.oci.image.config.v1+json"
        return self.manifest(config_type, config_of(arch), LAYER, arch.encode(), platform=platform)


def haul(bills=0):
    """Return the files of `hauler store save --containerd`, after Hauler 2.0's pkg/store/store.go."""
    files = Layout()
    names = {NAME: "index.docker.io/library/nginx:1", REF_NAME: "library/nginx:1"}
    signing = ("application/vnd.oci.image.config.v1+json", config_of(""), "application/vnd.dsse.envelope.v1+json")
    entries = [
        files.blob(INDEX, {"manifests": [files.image("arm64"), files.image("amd64")]}, annotations=names),
        *(files.manifest(*signing, {"payload": str(at) * 10_000}, annotations=names) for at in range(bills + 1)),
        files.manifest(
            "application/vnd.cncf.helm.config.v1+json",
            {"name": "app"},
            "application/vnd.cncf.helm.chart.content.v1.tar+gzip",
            b"chart",
            annotations={REF_NAME: "hauler/app:1.0.0"},
        ),
    ]
    return {**files, "index.json": json.dumps({"manifests": entries}).encode(), "manifest.json": b"[]"}


def test_a_haul_has_signatures_and_charts_beside_its_images(tar):
    names, [signature, chart] = read(tar(haul()))
    assert names == ["docker.io/library/nginx:1"]
    assert "nginx:1 is not a container image" in signature and "hauler/app:1.0.0" in chart


def test_large_attestations_do_not_use_up_the_memory_for_documents(tar, monkeypatch):
    monkeypatch.setattr(image_files, "_MAX_KEPT_BYTES", 30_000)
    assert read(tar(haul(bills=8)))[0] == ["docker.io/library/nginx:1"]


@pytest.mark.parametrize("missing", ["arm64", "amd64"])
def test_only_the_layers_of_other_architectures_may_be_missing(tar, missing):
    path = tar({name: data for name, data in haul().items() if data != missing.encode()})
    if missing == "arm64":
        assert read(path)[0] == ["docker.io/library/nginx:1"]
    else:
        with pytest.raises(InvalidArchive, match="is missing"):
            read(path)


def test_a_directory_gives_the_same_images_as_its_archive(tar, tmp_path):
    [packed] = read_archive(tar(oci(APP)), ["amd64"]).images
    [unpacked] = read_archive(directory_of(tmp_path / "layout", oci(APP)), ["amd64"]).images
    assert (unpacked[:3], list(unpacked.blobs)) == (packed[:3], list(packed.blobs))


def test_a_directory_without_digests_is_refused(tmp_path):
    """Its layers could be links to the build host's secrets."""
    with pytest.raises(InvalidArchive, match=r"unpacked archive of docker save.*tar -C"):
        read(directory_of(tmp_path, {**docker([APP]), "repositories": b"{}"}))


@pytest.mark.parametrize(
    ("content", "description"),
    [
        (b"<html>Please log in</html>\n", "an HTML page"),
        (gzip.compress(b"\n<!DOCTYPE html>", mtime=0), "an HTML page"),
        (b'<?xml version="1.0"?><Error><Code>AccessDenied</Code></Error>', "an XML"),
        (b'{"errors": []}', "a JSON document"),
        (b"", "an empty file"),
        (b"version https://git-lfs.example/spec/v1\n", "pointer of Git LFS"),
        (b"nginx:1\n", "a text file"),
        (gzip.compress(gzip.compress(bytes(2000), mtime=0), mtime=0), "compressed twice"),
        (("blobs/" + "\0" * 500).encode("utf-16"), "PowerShell.* -o FILE"),
    ],
)
def test_an_error_says_what_another_file_is(tmp_path, content, description):
    (tmp_path / "a.tar").write_bytes(content)
    with pytest.raises(InvalidArchive, match=description):
        read(tmp_path / "a.tar")


def test_an_error_says_what_another_archive_is(tar, tmp_path):
    device = tarfile.TarInfo("dev/null")
    device.type = tarfile.CHRTYPE
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as file:
        file.writestr("a.tar", "")
    for description, write in {
        "a ZIP archive": lambda: tmp_path / "a.zip",
        "docker export": lambda: tar({"etc/passwd": b""}, device),
        "a Helm chart": lambda: tar({"app/Chart.yaml": b""}),
        "contains images/app.tar.gz": lambda: tar({"images/app.tar.gz": b""}),
        "contains layout/index.json": lambda: tar({f"layout/{name}": data for name, data in oci(APP).items()}),
    }.items():
        with pytest.raises(InvalidArchive, match=description):
            read(write())


def test_near_misses_prefer_the_same_tag():
    others = ["localhost/app:1", "r.example/app:2", "r.example/db:1"]
    assert near_misses("docker.io/library/app:1", others) == others[:1]
    assert near_misses("r.example/app:3", others) == others[:2]


@pytest.mark.slow
@pytest.mark.needs("skopeo")
@pytest.mark.parametrize(
    ("destination", "name"),
    [
        ("docker-archive:out:nginx:1", "docker.io/library/nginx:1"),
        ("oci-archive:out:nginx:1", "docker.io/library/nginx:1"),
        (f"oci:out:{APP}", APP),
        ("docker-archive:out", ""),
        ("oci-archive:out", ""),
        ("oci:out:1.0", ""),
        ("dir:out", ""),
    ],
)
def test_all_outputs_of_skopeo_are_read(tmp_path, destination, name):
    layer = tar_of(tmp_path / "layer.tar", {"file": b"content"}).read_bytes()
    files = Layout({"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'})
    config = config_of("amd64")
    config["rootfs"]["diff_ids"] = [f"sha256:{hashlib.sha256(layer).hexdigest()}"]
    parts = {"config": files.blob("application/vnd.oci.image.config.v1+json", config)}
    top = files.blob(MANIFEST, {"schemaVersion": 2, **parts, "layers": [files.blob(LAYER, layer)]})
    files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [top]}).encode()
    directory_of(tmp_path / "source", files)
    subprocess.run(["skopeo", "--insecure-policy", "copy", "oci:source", destination], cwd=tmp_path, check=True)
    output = tmp_path / "out"
    assert output.is_file() or image_files.is_image_directory(output)
    if name:
        assert read(output) == ([name], [])
    else:
        with pytest.raises(Unnamed):
            read(output)
    assert read(output, "r.example/other:2") == (["r.example/other:2"], [])


@pytest.mark.slow
@pytest.mark.needs("podman", "root")
def test_all_outputs_of_podman_are_read(tmp_path):
    options = ["--root=storage", "--runroot=run", "--tmpdir=tmp", "--storage-driver=vfs", "--events-backend=none"]
    podman = ["podman", *options, "--cgroup-manager=cgroupfs"]
    tar_of(tmp_path / "root.tar", {"file": b"content"})
    subprocess.run([*podman, "import", "root.tar", "app:1"], cwd=tmp_path, check=True)
    for kind in ("docker-archive", "oci-archive", "oci-dir", "docker-dir"):
        subprocess.run([*podman, "save", f"--format={kind}", f"--output={kind}", "app:1"], cwd=tmp_path, check=True)
        assert read(tmp_path / kind, APP) == ([APP], [])
        assert kind == "docker-dir" or read(tmp_path / kind) == (["localhost/app:1"], [])
