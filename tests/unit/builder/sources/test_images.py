"""Test the image archives that Nodebake writes and checks, and the configuration of registries on the machines."""

import base64
import gzip
import hashlib
import io
import json
import os
import tarfile
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.artifacts import served_images
from nodebake.builder.checks import closure
from nodebake.builder.credentials import registry_login
from nodebake.builder.model.cluster import Registry, Source
from nodebake.builder.model.files import Fetched, File, Image, Origin
from nodebake.builder.render import registries
from nodebake.builder.sources import archive_images, images, releases
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.http.http_client import NotServed, Unreachable
from nodebake.builder.sources.oci.pull import Blob, ImageParts
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.progress import Advance, Unit
from nodebake.builder.util.statefile import StateFile
from nodebake.builder.util.warnings import BakeWarning, WarningLog
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_archive import read_archive
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.images.image_archives import LAYER, MANIFEST, config_of, docker, oci, tar_of

PULLED_LAYER = gzip.compress(b"layer", mtime=0)
PULLED_CONFIG = json.dumps(config_of("amd64", 2)).encode()
PULLED_MANIFEST = json.dumps(
    {
        "config": {"digest": f"sha256:{hashlib.sha256(PULLED_CONFIG).hexdigest()}"},
        "layers": [{"mediaType": LAYER, "digest": f"sha256:{hashlib.sha256(PULLED_LAYER).hexdigest()}"}] * 2,
    }
).encode()
INDEX = json.dumps(
    {
        "manifests": [
            {
                "digest": f"sha256:{hashlib.sha256(PULLED_MANIFEST).hexdigest()}",
                "platform": {"os": "linux", "architecture": "amd64"},
            }
        ]
    }
).encode()
DIGEST = f"sha256:{hashlib.sha256(INDEX).hexdigest()}"


@dataclass
class RecordedProgress:
    """A Progress that records its messages."""

    messages: list[str] = field(default_factory=list)
    warning_log: WarningLog = field(default_factory=WarningLog)

    def note(self, text: str) -> None:
        self.messages.append(text)

    def warn(self, warning: BakeWarning) -> None:
        if self.warning_log.add(warning):
            self.messages.append(warning.text)

    @contextmanager
    def step(self, title: str, total: int | None, unit: Unit) -> Iterator[Advance]:
        yield lambda _: None


@dataclass
class Sources:
    """Fake sources of images: a registry and a Debian mirror.

    reachable: whether the registry answers
    pulls: reference and digest of each pull so far
    """

    tmp: Path
    progress: RecordedProgress = field(default_factory=RecordedProgress)
    reachable: bool = False
    pulls: list[tuple[str, str]] = field(default_factory=list)

    def build_host(self, name: str = "admin", source: Source | None = None) -> BuildHost:
        choices = StateFile(self.tmp / "choices.json")
        return BuildHost(build=self.tmp / name, progress=self.progress, choices=choices, source=source)

    def program(self, name: str, version: str) -> Fetched:
        path = self.tmp / name
        path.write_bytes(f"{name} {version}".encode() * 1000)
        return Fetched(name, path, hash_file(path), path.stat().st_size, Origin(name, version, "modules"))

    def obtain(self, build_host: BuildHost | None = None, **changes: Any) -> dict[str, Image]:
        coredns = self.program("coredns", "v1.14.6")
        obtained = images.obtain(samples.ha(**changes), "amd64", build_host or self.build_host(), [coredns])
        return {image.name: image for image in obtained}

    def pull(
        self,
        reference: str,
        digest: str,
        arch: str,
        build_host: BuildHost,
    ) -> ImageParts:
        self.pulls.append((reference, digest))
        if not self.reachable:
            raise Unreachable("the registry did not answer", where=reference)

        def blob(media_type: str, data: bytes) -> Blob:
            with build_host.cache.temporary() as temp:
                temp.write_bytes(data)
                sha256 = hash_file(temp)
                return Blob(media_type, f"sha256:{sha256}", len(data), build_host.cache.add(temp, sha256))

        layer = blob(LAYER, PULLED_LAYER)
        config = blob("config", PULLED_CONFIG)
        top = blob(MANIFEST, PULLED_MANIFEST)
        return ImageParts(top, config, (layer, layer), (blob("index", INDEX),) if digest == DIGEST else ())


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Sources:
    sources = Sources(tmp_path)
    monkeypatch.setattr(images, "pull_image", sources.pull)
    monkeypatch.setattr(releases, "pull_image", sources.pull)
    monkeypatch.setattr(releases, "_answers", lambda *_: sources.reachable)
    monkeypatch.setattr(packages, "static_program", lambda *_: sources.program("catatonit", "0.2.1-2"))
    return sources


def read(image: Image) -> dict[str, bytes]:
    """Return digest -> content of an image's blobs."""
    return {f"sha256:{blob.sha256}": blob.path.read_bytes() for blob in image.blobs}


def blob_of(contents: dict[str, bytes], descriptor: Mapping[str, Any]) -> bytes:
    """Return the blob that a descriptor refers to. Check its size and digest."""
    data = contents[descriptor["digest"]]
    assert len(data) == descriptor["size"]
    assert f"sha256:{hashlib.sha256(data).hexdigest()}" == descriptor["digest"]
    return data


def test_coredns_gets_a_complete_image(sources: Sources) -> None:
    image = sources.obtain()["coredns"]
    assert image.reference == "nodebake.local/coredns:v1.14.6"
    contents = read(image)
    manifest = json.loads(blob_of(contents, image.platforms["amd64"]))
    config = json.loads(blob_of(contents, manifest["config"]))
    [layer] = manifest["layers"]
    assert (config["architecture"], config["os"]) == ("amd64", "linux")
    assert config["rootfs"]["diff_ids"] == [layer["digest"]]
    assert (config["config"]["Entrypoint"], config["config"]["User"]) == (["/coredns"], "65532:65532")
    with tarfile.open(fileobj=io.BytesIO(blob_of(contents, layer))) as tar:
        assert {member.name: member.mode for member in tar} == {
            "coredns": 0o755,
            "etc": 0o755,
            "etc/group": 0o644,
            "etc/passwd": 0o644,
        }
        program = tar.extractfile("coredns")
        assert program is not None
        assert program.read() == (sources.tmp / "coredns").read_bytes()


def test_images_do_not_depend_on_the_build_host(sources: Sources, monkeypatch: pytest.MonkeyPatch) -> None:
    first = sources.obtain()
    monkeypatch.setenv("TZ", "Pacific/Kiritimati")
    time.tzset()
    before = os.umask(0o077)
    try:
        os.utime(sources.tmp / "coredns", (1, 1))
        second = sources.obtain(sources.build_host("elsewhere"))
    finally:
        os.umask(before)
        monkeypatch.undo()
        time.tzset()
    assert {name: image.manifest.sha256 for name, image in first.items()} == {
        name: image.manifest.sha256 for name, image in second.items()
    }


def test_the_pause_image_is_pulled_by_its_digest(sources: Sources) -> None:
    sources.reachable = True
    image = sources.obtain()["pause"]
    pause = load_components()["pause"]
    assert image.reference == f"registry.k8s.io/pause:{pause.version}"
    assert image.origin == Origin("pause", pause.version, "release")
    [(_, digest)] = sources.pulls
    assert digest == f"sha256:{pause.release.sha256}"
    assert len(json.loads(image.manifest.path.read_bytes())["layers"]) == 2
    assert len(image.blobs) == 3  # the layer that occurs twice is there once


def test_the_source_of_the_pause_image_is_stored(sources: Sources) -> None:
    built = sources.obtain()["pause"]
    assert built.reference == f"nodebake.local/pause:{load_components()['pause'].version}"
    assert built.origin == Origin("catatonit", "0.2.1-2", "modules")
    assert "catatonit" in sources.progress.messages[0]
    contents = read(built)
    manifest = json.loads(blob_of(contents, built.platforms["amd64"]))
    assert json.loads(blob_of(contents, manifest["config"]))["config"]["Entrypoint"] == ["/pause", "-P"]
    sources.reachable = True
    assert sources.obtain()["pause"] == built  # the stored choice decides, not whether the registry answers
    assert len(sources.pulls) == 1
    chosen = sources.obtain(sources.build_host(source="release"))["pause"]
    assert chosen.reference.startswith("registry.k8s.io/")
    assert "the source changed from modules to release" in sources.progress.messages[-1]
    sources.reachable = False
    with pytest.raises(BakeError, match="cannot obtain the release of pause"):  # the stored choice is now the release
        sources.obtain()


def test_an_image_with_a_tag_and_a_digest_gets_both_names(sources: Sources) -> None:
    sources.reachable = True
    reference = f"harbor.test.invalid:5000/team/app:1.0@{DIGEST}"
    image = sources.obtain(images=(reference,))[reference]
    assert (reference, DIGEST) in sources.pulls
    assert (image.reference, image.origin.source) == (reference, "operator")
    [catalog], _ = served_images.for_payload([image], {})
    blobs = (PULLED_MANIFEST, PULLED_CONFIG, PULLED_LAYER, INDEX)
    digests = tuple(hashlib.sha256(blob).hexdigest() for blob in blobs)
    assert image_catalog.parse(catalog.data or b"").pinned == {
        f"harbor.test.invalid:5000/team/app@{DIGEST}": digests,
        "harbor.test.invalid:5000/team/app:1.0": digests,
    }


@pytest.mark.parametrize(
    ("members", "name"),
    [
        (docker(["nginx:1.29"]), "docker.io/library/nginx:1.29"),
        (docker(["team/app:2"]), "docker.io/team/app:2"),
        (oci("quay.test.invalid/app:3"), "quay.test.invalid/app:3"),
        (oci("quay.test.invalid/app:3", nested=True), "quay.test.invalid/app:3"),
    ],
)
def test_an_operators_archive_is_split_into_its_blobs(sources: Sources, members: dict[str, bytes], name: str) -> None:
    path = tar_of(sources.tmp / "app.tar", members)
    image = sources.obtain(images=(str(path),))[name]
    assert image.reference == name
    [archived] = read_archive(path, ["amd64"]).images
    assert {hash_file(blob.path) for blob in image.blobs} == {archived.digest, *archived.blobs}
    assert (archived.name, list(archived.platforms)) == (name, ["amd64"])
    packed = sources.tmp / "app.tar.gz"
    packed.write_bytes(gzip.compress(path.read_bytes()))
    assert sources.obtain(images=(str(packed),))[name] == image


def test_an_archive_that_changes_during_its_inspection_is_used_as_inspected(
    sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tar_of(sources.tmp / "app.tar", docker(["a:1"]))

    def change_and_inspect(*arguments: Any) -> Any:
        result = read_archive(*arguments)
        path.write_bytes(b"changed")
        return result

    monkeypatch.setattr(archive_images, "read_archive", change_and_inspect)
    image = sources.obtain(images=(str(path),))["docker.io/library/a:1"]
    assert b"layer" in read(image).values()
    assert all(blob.sha256 == hash_file(blob.path) for blob in image.blobs)


def test_the_cache_keeps_the_common_layer_of_two_archives_once(sources: Sources) -> None:
    layer = os.urandom(1 << 20)
    for tag in ("a:1", "a:2"):
        sources.obtain(images=(str(tar_of(sources.tmp / "app.tar", docker([tag]) | {"l/layer.tar": layer})),))
    cached = [path for path in sources.build_host().cache.root.rglob("*") if path.is_file()]
    assert [path.read_bytes() for path in cached if path.stat().st_size >= len(layer)] == [layer]


def without(members: dict[str, bytes], start: str) -> dict[str, bytes]:
    return {name: data for name, data in members.items() if not name.startswith(start)}


def link(name: str, target: str, kind: bytes = tarfile.SYMTYPE) -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type = kind
    info.linkname = target
    return info


def damaged(members: dict[str, bytes]) -> dict[str, bytes]:
    return {name: b"other" if data == b"layer" else data for name, data in members.items()}


@pytest.mark.parametrize(
    ("members", "extra", "reason"),
    [
        (docker(["a:1"], "arm64"), [], "for arm64"),
        (oci("q.test.invalid/a:1", "arm64"), [], "for arm64"),
        (docker([]), [], "has no name"),
        (oci(""), [], "has no name"),
        (oci("latest"), [], "has only the tag or ID 'latest'"),
        (oci(f"q.test.invalid/a:1@{DIGEST}"), [], "has the digest"),
        (without(docker(["a:1"]), "l/"), [], "l/layer.tar is missing"),
        (without(oci("q.test.invalid/a:1"), "index"), [], "neither index.json nor manifest.json"),
        (damaged(oci("q.test.invalid/a:1")), [], "does not match its digest"),
        ({**docker(["a:1"]), "manifest.json": b"{"}, [], "its structure is invalid"),
        (docker(["a:1\nb:1"]), [], "is not a valid image name"),
        (oci("q.test.invalid/a b:1"), [], "is not a valid image name"),
        (oci("q.test.invalid/$(reboot):1"), [], "is not a valid image name"),
        ({**docker(["a:1"]), "./c.json": b"{}"}, [], "contains c.json twice"),
        ({**docker(["a:1"]), "manifest.json": b"[]"}, [], "contains no image"),
        ({**docker(["a:1"]), "manifest.json": b"[{}]"}, [], "its structure is invalid"),
        ({**docker(["a:1"]), "../out": b""}, [], "points outside"),
        ({**docker(["a:1"]), "/out": b""}, [], "points outside"),
        (docker(["a:1"]), [link("l/x", "../../out")], "points outside"),
        (docker(["a:1"]), [link("x", "/out", tarfile.LNKTYPE)], "points outside"),
        (docker(["a:1"]), [link("x", "", tarfile.CHRTYPE)], "neither a file nor a directory"),
    ],
)
def test_an_unsuitable_archive_is_refused(
    sources: Sources, members: dict[str, bytes], extra: list[tarfile.TarInfo], reason: str
) -> None:
    path = tar_of(sources.tmp / "app.tar", members, *extra)
    with pytest.raises(BakeError, match=reason) as error:
        sources.obtain(images=(str(path),))
    assert error.value.where == path
    assert error.value.remedy


def text(path: Path) -> Path:
    path.write_text("not a tar archive")
    return path


def cut(path: Path) -> Path:
    tar_of(path, oci("q.test.invalid/a:1"))
    path.write_bytes(path.read_bytes()[:2100])
    return path


@pytest.mark.parametrize("make", [text, cut, lambda path: path])
def test_a_file_that_is_not_an_archive_is_refused(sources: Sources, make: Callable[[Path], Path]) -> None:
    path = make(sources.tmp / "app.tar")
    with pytest.raises(BakeError, match="cannot use the images in"):
        sources.obtain(images=(str(path),))


def test_an_archive_is_used_only_for_its_architecture(sources: Sources) -> None:
    amd64 = tar_of(sources.tmp / "amd64.tar", docker(["a:1"]))
    arm64 = tar_of(sources.tmp / "arm64.tar", docker(["a:1"], "arm64"))
    nodes = (*samples.ha().nodes, samples.node("worker-9", "worker", 29)._replace(arch="arm64"))
    obtained = sources.obtain(images=(str(amd64), str(arm64)), nodes=nodes)
    assert obtained["docker.io/library/a:1"].manifest.sha256 == read_archive(amd64, ["amd64"]).images[0].digest


def test_an_image_keeps_its_pools(sources: Sources) -> None:
    path = str(tar_of(sources.tmp / "a.tar", docker(["a:1"])))
    obtained = sources.obtain(images=(path,), image_pools=((path, ("gpu",)),))
    assert [image.pools for image in obtained.values()] == [(), (), ("gpu",)]


def test_two_images_with_the_same_name_are_refused(sources: Sources) -> None:
    first = tar_of(sources.tmp / "one.tar", docker(["a:1"]))
    other = tar_of(sources.tmp / "other.tar", {**docker(["a:1"]), "l/layer.tar": b"other"})
    with pytest.raises(BakeError, match=r"two different images have the name docker\.io/library/a:1"):
        sources.obtain(images=(str(first), str(other)))


def test_a_tag_refers_to_one_image_only(sources: Sources) -> None:
    sources.reachable = True
    archive = str(tar_of(sources.tmp / "one.tar", docker(["a:1"])))
    with pytest.raises(BakeError, match=r"two different images have the name docker\.io/library/a:1"):
        sources.obtain(images=(archive, f"docker.io/a:1@{DIGEST}"))
    assert len(sources.obtain(images=(f"docker.io/a:1@{DIGEST}", f"docker.io/library/a:1@{DIGEST}"))) == 3


@pytest.mark.parametrize("name", ["q.test.invalid/a:1.0", "docker.io/a:1.0", "docker.io/library/a"])
def test_pods_can_use_every_name_that_containerd_finds(sources: Sources, name: str) -> None:
    """From `images:` in the cluster file to the closure check."""
    sources.reachable = True
    parts = artifacts.Parts(sources.tmp / "parts")
    parts.images.append(sources.obtain(images=(f"{name}@{DIGEST}",))[f"{name}@{DIGEST}"])
    cluster = samples.ha()
    payload = parts.payload(cluster, cluster.control_planes[0])

    def is_found(reference: str) -> bool:
        pod = {"kind": "Pod", "spec": {"containers": [{"image": reference}]}}
        objects = json.dumps({"kind": "List", "items": [pod]}).encode()
        files = [*payload, File("/etc/nodebake/objects/50-extra.yaml", data=objects)]
        checked = closure.check_payload(files, cluster, "control-plane", "amd64", parts.images)
        return not any(reference in requirement.problem for requirement in checked.requirements)

    repository = name.removesuffix(":1.0")
    tagged = [name] if name != repository else []
    for reference in [*tagged, f"{name}@{DIGEST}", f"{repository}@{DIGEST}", f"{repository}:other@{DIGEST}"]:
        assert is_found(reference) and is_found(reference.replace("docker.io/", ""))
    for reference in (f"{repository}:2.0", f"{name}@sha256:{'b' * 64}"):
        assert not is_found(reference)


def test_an_archive_from_skopeo_passes_the_closure_check(sources: Sources) -> None:
    """skopeo writes only one of the two annotations."""
    path = tar_of(sources.tmp / "app.tar", oci("q.test.invalid/a:1"))
    parts = artifacts.Parts(sources.tmp / "parts")
    parts.images.append(sources.obtain(images=(str(path),))["q.test.invalid/a:1"])
    cluster = samples.ha()
    payload = parts.payload(cluster, cluster.workers[0])
    closure.check_payload(payload, cluster, "worker", "amd64", parts.images)


def test_registries_are_written_to_hosts_toml(tmp_path: Path) -> None:
    ca = "-----BEGIN CERTIFICATE-----\n-----END CERTIFICATE-----\n"
    secret = tmp_path / "password"
    secret.write_text("hunter2\n")
    cluster = samples.ha(
        registries=(
            Registry("harbor.test.invalid:5000", ca=ca, username="robot", password_file=secret),
            Registry("docker.io", mirrors=("https://one.test.invalid", "https://two.test.invalid/v2/hub")),
        )
    )
    files = {file.path: file for file in (*registries.authorities(cluster), *registries.listed_hosts(cluster, 0))}
    folder = "/etc/containerd/certs.d/harbor.test.invalid:5000"
    assert files[f"{folder}/ca.crt"].data == ca.encode()
    planes = tomllib.loads((registries.default_hosts(cluster, cluster.workers[0]).data or b"").decode())["host"]
    assert planes.keys() == {f"https://{plane.address}:6444" for plane in cluster.control_planes}
    assert tomllib.loads((files[f"{folder}/hosts.toml"].data or b"").decode()) == {
        "host": planes,
        "server": "https://harbor.test.invalid:5000",
        "ca": f"{folder}/ca.crt",
    }
    hub = (files["/etc/containerd/certs.d/docker.io/hosts.toml"].data or b"").decode()
    assert tomllib.loads(hub) == {
        "server": "https://registry-1.docker.io",
        "host": {
            **planes,
            "https://one.test.invalid": {"capabilities": ["pull", "resolve"]},
            "https://two.test.invalid/v2/hub": {"capabilities": ["pull", "resolve"], "override_path": True},
        },
    }
    assert hub.index(":6444") < hub.index("one.test") < hub.index("two.test")  # containerd asks them in this order
    assert not any(b"hunter2" in (file.data or b"") or file.mode != 0o644 for file in files.values())
    [config] = registries.registry_credentials(cluster)
    assert (config.path, config.mode, config.owner) == ("/var/lib/kubelet/config.json", 0o600, "root")
    [auth] = json.loads(config.data or b"")["auths"].values()
    assert base64.b64decode(auth["auth"]) == b"robot:hunter2"
    assert registries.registry_credentials(samples.ha()) == []


def test_a_password_is_the_whole_first_line(tmp_path: Path) -> None:
    (tmp_path / "password").write_bytes(b"a #b: 'c'\r\nno more\n")
    registry = Registry("r.test.invalid", username="u", password_file=tmp_path / "password")
    assert registry_login.credentials(registry) == ("u", "a #b: 'c'")


def test_a_registrys_password_must_be_readable(tmp_path: Path) -> None:
    registry = Registry("r.test.invalid", username="u", password_file=tmp_path / "none")
    with pytest.raises(BakeError, match="No such file"):
        registries.registry_credentials(samples.ha(registries=(registry,)))
    (tmp_path / "none").write_text("\n")
    with pytest.raises(BakeError, match="empty"):
        registries.registry_credentials(samples.ha(registries=(registry,)))


def test_the_pause_image_is_built_if_the_registry_refuses_it(sources: Sources, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any, **__: Any) -> ImageParts:
        raise NotServed("the registry refuses", where="registry.k8s.io")

    monkeypatch.setattr(images, "pull_image", refuse)
    assert sources.obtain()["pause"].reference == f"nodebake.local/pause:{load_components()['pause'].version}"
