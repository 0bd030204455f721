"""Follow a directory from the cluster file to the parts of a payload."""

import json
import os
import tarfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.builder.artifacts import served_images
from nodebake.builder.checks.objects import named_images
from nodebake.builder.formats import targz
from nodebake.builder.model.files import Image
from nodebake.builder.site import outline
from nodebake.builder.site.context import Build
from nodebake.builder.sources import archive_images, replaced_layers
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.tasks.steps import sources
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.images.image_archive import read_archive
from tests.support.applications.charts import publish_index
from tests.support.builder.build_host import FILE, Host
from tests.support.images.image_archives import docker, tar_of
from tests.support.images.images_step import obtain, without_own_images  # noqa: F401 # a fixture

NAME = "models.internal/llama:1"
ENTRY = f"{{image: model, name: '{NAME}'}}"
LARGE = 2 << 20  # bytes


@pytest.fixture
def model(tmp_path: Path) -> Path:
    folder = tmp_path / "model"
    (folder / "tokenizer").mkdir(parents=True)
    for number in range(3):
        (folder / f"{number}.safetensors").write_bytes(bytes([number]) * LARGE)
    for number in range(100):
        (folder / f"tokenizer/{number}.json").write_text(str(number))
    return folder


def site(model: Path, entries: str = ENTRY, more: str = "") -> Build:
    host = Host(model.parent)
    return host.create_build(host.file("ha.yaml", f"{FILE}images: [{entries}]\n{more}"))


def image_of(model: Path) -> Image:
    [image] = obtain(site(model), "amd64")
    return image


def parts_of(model: Path) -> set[Part]:
    return {blob.part for blob in served_images.for_payload([image_of(model)], {})[1]}


def layers_of(image: Image) -> list[dict[str, int]]:
    """Return path -> mode for each layer."""
    layers = []
    for layer in json.loads(image.manifest.path.read_bytes())["layers"]:
        assert layer["mediaType"] == "application/vnd.oci.image.layer.v1.tar"
        with tarfile.open(image.manifest.path.with_name(layer["digest"].removeprefix("sha256:")), "r:") as tar:
            layers.append({member.name: member.mode for member in tar})
    return layers


def test_each_large_file_gets_a_layer_and_small_files_come_last(model: Path) -> None:
    (model / "0.safetensors").chmod(0o600)
    (model / "1.safetensors").chmod(0o700)
    (model / ".git").mkdir()
    (model / ".git/config").write_text("token")
    (model / "tokenizer/link.json").symlink_to("0.json")
    image = image_of(model)
    layers = layers_of(image)
    assert layers[:3] == [{"0.safetensors": 0o644}, {"1.safetensors": 0o755}, {"2.safetensors": 0o644}]
    small = {name for layer in layers[3:] for name in layer}
    assert small == {"tokenizer", "tokenizer/link.json", *(f"tokenizer/{number}.json" for number in range(100))}
    assert (image.reference, len(layers), image.compressed) == (NAME, 3 + 16, ())


@pytest.mark.parametrize(
    ("name", "size"), [("1.safetensors", LARGE), ("new.safetensors", 2 * LARGE), ("tokenizer/7.json", 9), ("a.txt", 9)]
)
def test_a_changed_or_added_file_gives_new_parts_of_about_its_size(model: Path, name: str, size: int) -> None:
    before = parts_of(model)
    (model / name).write_bytes(os.urandom(size))
    new = parts_of(model) - before
    assert len(new) == 3, "one layer, the configuration and the manifest"
    assert size < sum(part.size for part in new) < size + 20_000


def test_the_image_depends_on_neither_times_nor_the_place(model: Path, tmp_path: Path) -> None:
    before = image_of(model)
    (tmp_path / "elsewhere").mkdir()
    moved = model.rename(tmp_path / "elsewhere/model")
    os.utime(moved / "0.safetensors", (1, 1))
    assert image_of(moved).manifest.sha256 == before.manifest.sha256


def test_architectures_share_the_layers(model: Path) -> None:
    build = site(model, more="pools: [{name: edge, role: worker, count: 1, firstAddress: 192.168.10.30, arch: arm64}]")
    [amd64], [arm64] = obtain(build, "amd64"), obtain(build, "arm64")
    assert (list(amd64.platforms), list(arm64.platforms)) == (["amd64"], ["arm64"])
    assert amd64.blobs[2:] == arm64.blobs[2:]


def test_new_weights_with_the_same_size_and_time_are_noticed(model: Path) -> None:
    def observed() -> tuple[object, ...]:
        build = site(model)
        return sources.Images(build).inputs("amd64"), dict(outline._images(build, "worker"))[f"image {NAME}"]

    before = observed()
    assert observed() == before
    weights = model / "0.safetensors"
    modified = weights.stat().st_mtime_ns
    weights.write_bytes(os.urandom(LARGE))
    os.utime(weights, ns=(modified, modified))
    assert all(new != old for new, old in zip(observed(), before, strict=True))


def test_only_a_changed_layer_is_written_again(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    image_of(model)
    (model / "2.safetensors").write_bytes(os.urandom(LARGE))
    packed: list[str] = []
    chunks = targz.chunks

    def record(files: Any, **options: Any) -> Iterator[bytes]:
        packed.extend(file.path for file in files)
        return chunks(files, **options)

    monkeypatch.setattr(targz, "chunks", record)
    image_of(model)
    assert packed == ["/2.safetensors"]


def test_a_file_that_changes_while_it_is_packed_is_refused(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    weights = model / "0.safetensors"
    original = weights.read_bytes()
    chunks = targz.chunks

    def change_first(files: Any, **options: Any) -> Iterator[bytes]:
        weights.write_bytes(b"unfinished download")
        return chunks(files, **options)

    with monkeypatch.context() as patch:
        patch.setattr(targz, "chunks", change_first)
        with pytest.raises(BakeError, match=r"0\.safetensors: cannot pack this file: it changed while it was read"):
            image_of(model)
    weights.write_bytes(original)
    assert original in image_of(model).blobs[2].path.read_bytes()


def test_replaced_layers_stay_in_the_cache_until_they_are_looked_for(model: Path) -> None:
    for _ in range(3):
        (model / "0.safetensors").write_bytes(os.urandom(LARGE))
        tar_of(model.with_name("app.tar"), docker(["a:1"]) | {"l/layer.tar": os.urandom(LARGE)})
        build = site(model, f"{ENTRY}, app.tar")
        obtain(build, "amd64")
    assert len(large(build.host.cache.root.glob("sha256/*"))) == 8

    replaced = replaced_layers.find(build.host.cache)

    assert len(large(replaced)) == 4
    for path in replaced:
        path.unlink()
    assert sources.Images(build).is_intact("amd64")


def large(paths):
    return [path for path in paths if path.stat().st_size >= LARGE]


def test_a_layer_that_another_site_uses_is_never_replaced(model: Path) -> None:
    host = Host(model.parent)
    other_text = FILE.replace("name: ha", "name: other")
    other = host.create_build(host.file("other.yaml", f"{other_text}images: [{ENTRY}]\n"))
    [image] = obtain(other, "amd64")
    assert other.cluster.name == "other" and image_of(model) == image

    (model / "0.safetensors").write_bytes(os.urandom(LARGE))
    image_of(model)

    assert replaced_layers.find(other.host.cache) == []
    assert all(blob.path.exists() for blob in image.blobs)


def test_the_cache_keeps_a_replaced_layer_that_a_pulled_image_has(model: Path) -> None:
    mirror = model.with_name("mirror")
    mirror.mkdir()
    publish_index(mirror, "registry.example/app:1", "amd64")
    tar_of(model.with_name("app.tar"), docker(["a:1"]) | {"l/layer.tar": (mirror / "layer.tar").read_bytes()})
    [saved] = obtain(site(model, "app.tar"), "amd64")
    build = site(model, "'registry.example/app:1'")
    build.host.mirror = str(mirror)
    [pulled] = obtain(build, "amd64")
    assert saved.blobs[-1].path in [blob.path for blob in pulled.blobs]
    assert saved.blobs[-1].path not in replaced_layers.find(build.host.cache)


def test_an_unchanged_archive_is_extracted_only_if_the_cache_lacks_a_blob(
    model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_images, "read_archive", read := Mock(wraps=read_archive))
    tar_of(model.with_name("app.tar"), docker(["a:1"]))
    [first] = obtain(site(model, "app.tar"), "amd64")
    assert obtain(site(model, f"app.tar, {ENTRY}"), "amd64")[0] == first
    assert read.call_count == 1
    first.blobs[-1].path.write_bytes(b"damaged")
    assert obtain(site(model, "app.tar"), "amd64") == [first]
    assert first.blobs[-1].path.read_bytes() == b"layer"


def test_an_archive_that_changes_while_it_is_read_is_not_remembered(
    model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = tar_of(model.with_name("app.tar"), docker(["a:1"]))
    with monkeypatch.context() as patch:
        patch.setattr(
            archive_images, "read_archive", lambda path, *rest: read_archive(tar_of(path, docker(["a:2"])), *rest)
        )
        obtain(site(model, "app.tar"), "amd64")
    tar_of(archive, docker(["a:1"]))
    assert [image.name for image in obtain(site(model, "app.tar"), "amd64")] == ["docker.io/library/a:1"]


@pytest.mark.parametrize("content", ["the secret store", "the build directory", "the password for registry.example"])
def test_a_directory_with_secrets_is_refused(model: Path, content: str) -> None:
    (model / "password").write_text("hunter2")
    login = "downloads: {hosts: [{host: registry.example, username: robot, passwordFile: model/password}]}"
    build = site(model, more=login if "password" in content else "")
    model.with_name("link").symlink_to(model)
    if "store" in content:
        build.store_dir = model.with_name("link") / "keys"
    if "build" in content:
        build.host.build = model / "build"
    with pytest.raises(BakeError, match=f"ha.yaml:7:10: cannot pack .*model: it contains {content}"):
        prepare_build(build)
    assert not build.store_dir.exists()


def test_a_pod_may_mount_only_the_directorys_name(model: Path) -> None:
    def check(reference: str) -> None:
        spec = {"containers": [], "volumes": [{"name": "model", "image": {"reference": reference}}]}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "namespace": "default"}, "spec": spec}
        model.with_name("pod.json").write_text(json.dumps(pod))
        build = site(model, more="extraObjects: [pod.json]")
        assert named_images.check(build.cluster, obtain(build, "amd64")) == []

    check(NAME)
    with pytest.raises(BakeError, match=r"would lack the image models\.internal/llama:2 \(Pod default/a: spec.volumes"):
        check("models.internal/llama:2")


def test_a_directory_can_be_limited_to_pools(model: Path) -> None:
    pools = "pools: [{name: gpu, role: worker, count: 1, firstAddress: 192.168.10.20}]"
    [image] = obtain(site(model, f"{{image: model/, name: '{NAME}', pools: [gpu]}}", pools), "amd64")
    assert image == replace(image_of(model), pools=("gpu",))


def test_two_directories_cannot_have_the_same_name(model: Path) -> None:
    with pytest.raises(BakeError, match=f"two different images have the name {NAME}"):
        obtain(site(model, f"{ENTRY}, {{image: model/tokenizer, name: '{NAME}'}}"), "amd64")


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        (
            "model",
            r'7:10: the directory model has no image archives\s.*\{image: model, name: "models.internal/NAME:TAG"\}',
        ),
        ("{image: model, name: llama}", "7:31: .*needs a tag"),
        (f"{{image: model, name: 'a@sha256:{'0' * 64}'}}", "7:31: .*cannot have a digest"),
        ("{image: model, name: 'Llama:1'}", "7:31: .*is not a valid image name"),
        ("{image: missing, name: 'a:1'}", "7:18: cannot use missing: there is no such directory"),
        ("{image: 'nginx:1', name: 'a:1'}", "7:18: cannot use nginx:1: there is no such directory"),
        ("{image: model, name: 'a:1'}, {image: ./model/, name: 'a:2'}", "7:39: images contains ./model/ twice"),
        ("{image: ., name: 'a:1'}", "7:18: cannot use .: it contains the cluster file"),
        ("{image: model, name: 'a:1', signedBy: key.pub}", "signature of an archive or directory"),
    ],
)
def test_a_wrong_entry_gets_one_error(model: Path, entry: str, message: str) -> None:
    with pytest.raises(BakeError, match=message) as caught:
        site(model, entry)
    assert str(caught.value).count("ha.yaml:") == 1


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda path: path.symlink_to("../ha.yaml"), "is a link that is broken or leaves the directory"),
        (lambda path: path.hardlink_to(path.parent.with_name("secret")), "is a hard link"),
        (lambda path: path.symlink_to("."), "is a link to a directory"),
        (os.mkfifo, "is not a regular file"),
        (lambda path: path.write_text("version https://git-lfs.example/spec/v1\n"), "is only a pointer of Git LFS"),
        (lambda path: path.with_name("a\nb").touch(), "has a backslash or an unprintable character"),
        (lambda path: path.with_name(os.fsdecode(b"\xff")).touch(), "has a backslash or an unprintable character"),
        (lambda path: path.with_name(".hidden").touch(), "it contains no file that is not hidden"),
    ],
)
def test_an_unsuitable_directory_is_refused(tmp_path: Path, spoil: Callable[[Path], object], message: str) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "secret").touch()
    spoil(tmp_path / "model/weights")
    with pytest.raises(BakeError, match=f"ha.yaml:7:18: cannot use model: .*{message}"):
        site(tmp_path / "model")
