"""Follow references from the cluster file to the build's images. A directory mirrors the registries."""

import hashlib
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from nodebake.builder.artifacts import served_images
from nodebake.builder.checks.objects import named_images
from nodebake.builder.checks.trial_install.charts import Examination
from nodebake.builder.commands import export
from nodebake.builder.model.files import NamedImage
from nodebake.builder.site.context import Build
from nodebake.builder.sources import wheels
from nodebake.builder.sources.http import download
from nodebake.builder.sources.oci import pull, registry
from nodebake.builder.tasks.steps import sources
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_archive import OCI
from tests.support.applications.charts import job, publish_image, publish_index, upload
from tests.support.builder.build_host import FILE, Host
from tests.support.dependencies.sources import plant
from tests.support.images.image_archives import LAYER, MANIFEST, config_of, docker, tar_of
from tests.support.images.images_step import obtain, without_own_images  # noqa: F401 # a fixture

APP = "docker.io/team/app:1"
POOLS = """\
pools:
  - {name: gpu, role: worker, count: 1, firstAddress: 192.168.10.20}
  - {name: edge, role: worker, count: 1, firstAddress: 192.168.10.30, arch: arm64}
"""


def site(folder: Path, keys: str) -> Build:
    host = Host(folder)
    build = host.create_build(host.file("ha.yaml", f"{FILE}{keys}\n{POOLS}"))
    return replace(build, host=replace(build.host, mirror=str(folder)))


@pytest.mark.parametrize(
    ("written", "name"), [("team/app:1", APP), ("index.docker.io/team/app:1", APP), ("a:1", "docker.io/library/a:1")]
)
def test_a_name_is_completed_as_containerd_does(tmp_path: Path, written: str, name: str) -> None:
    digest = publish_image(tmp_path, name)
    build = site(tmp_path, f"images: [{written}]")
    assert [image.reference for image in obtain(build, "amd64")] == [name]
    assert build.host.choices.section("tags") == {name: digest}


def test_another_spelling_with_pools_takes_the_image_from_no_node(tmp_path: Path) -> None:
    publish_image(tmp_path, APP)
    build = site(tmp_path, f"images: [{APP}, {{image: team/app:1, pools: [gpu]}}]")
    assert [image.pools for image in obtain(build, "amd64")] == [(), ("gpu",)]


def test_a_blob_may_be_as_large_as_its_pinned_manifest_says(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = tmp_path / "registry.example/v2/model"
    config = upload(repository / "blobs", json.dumps(config_of("amd64")).encode(), f"{OCI}.config.v1+json")
    layer = upload(repository / "blobs", b"weights", LAYER) | {"size": 200 << 30}
    digest = upload(repository / "manifests", json.dumps({"config": config, "layers": [layer]}).encode(), MANIFEST)[
        "digest"
    ]
    fetch = Mock(wraps=download.fetch)
    monkeypatch.setattr(registry, "fetch", fetch)
    host = site(tmp_path, "").host
    pull.pull_image("registry.example/model", str(digest), "amd64", host)
    pull.pull_artifact("registry.example/model", str(digest), host)
    assert [call.kwargs["limit"] for call in fetch.call_args_list if call.args[1] == layer["digest"]] == [200 << 30] * 2


def test_a_document_that_is_both_a_manifest_and_an_index_is_refused(tmp_path: Path) -> None:
    manifests = tmp_path / "registry.example/v2/app/manifests"
    index = json.loads((manifests / publish_index(tmp_path, "registry.example/app:1", "amd64")).read_bytes())
    digest = upload(manifests, json.dumps(index | {"layers": []}).encode(), MANIFEST)["digest"]
    with pytest.raises(BakeError, match="is both a manifest and an index"):
        obtain(site(tmp_path, f"images: ['registry.example/app@{digest}']"), "amd64")


def test_a_chart_has_no_default_registry(tmp_path: Path) -> None:
    with pytest.raises(BakeError, match="cannot get a chart from"):
        site(tmp_path, "helmCharts: [{name: a, chart: 'oci://team/app', version: 1.0.0}]")


def served(build: Build) -> image_catalog.Catalog:
    [file], _ = served_images.for_payload([], {arch: obtain(build, arch) for arch in build.cluster.node_architectures})
    return image_catalog.parse(file.data or b"")


def test_a_tag_is_served_with_its_locked_digest_to_its_pools(tmp_path: Path) -> None:
    digest = publish_index(tmp_path, APP, "s390x", "amd64", "arm64/v8")
    catalog = served(site(tmp_path, f"images: [{{image: {APP}, pools: [gpu]}}]"))
    assert f"sha256:{catalog.names[APP]}" == digest
    assert catalog.blobs[catalog.names[APP]].pools == ("gpu",)


@pytest.mark.slow
def test_an_object_may_name_the_locked_digest(tmp_path: Path) -> None:
    (tmp_path / "job.yaml").write_text(job("j", f"{APP}@{publish_index(tmp_path, APP, 'amd64')}"))
    build = site(tmp_path, f"images: [{APP}]\nextraObjects: [job.yaml]")
    assert named_images.check(build.cluster, obtain(build, "amd64")) == []


@pytest.mark.parametrize("has_index", [False, True])
def test_an_artifact_is_served_completely_and_never_pinned(tmp_path: Path, has_index: bool) -> None:
    folder = tmp_path / "r.example/v2/data"
    config, layer = (upload(folder / "blobs", content, "text/plain") for content in (b"", b"data"))
    content = json.dumps({"config": config, "layers": [layer]}).encode()
    if has_index:
        content = json.dumps({"manifests": [upload(folder / "manifests", content, "")]}).encode()
    name = f"r.example/data@{upload(folder / 'manifests', content, '')['digest']}"
    build = site(tmp_path, f"images: [{{image: {name}, public: true}}]")
    assert [image.is_pinned for image in obtain(build, "arm64")] == [False]
    assert served(build).public == {name: tuple(sorted(path.name[7:] for path in folder.glob("*/*")))}
    assert not build.host.progress.warning_log.entries


def test_an_artifact_needs_sha256_digests(tmp_path: Path) -> None:
    folder = tmp_path / "r.example/v2/data"
    config = upload(folder / "blobs", b"", "text/plain")
    digest = f"sha512:{hashlib.sha512().hexdigest()}"
    (folder / "blobs" / digest).touch()
    content = json.dumps({"config": config, "layers": [{**config, "digest": digest}]}).encode()
    build = site(tmp_path, f"images: [r.example/data@{upload(folder / 'manifests', content, '')['digest']}]")
    with pytest.raises(BakeError, match="is not SHA-256"):
        obtain(build, "amd64")


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        (f"{APP}, public: true, pools: [gpu]", "cannot be limited to pools"),
        (f"{APP}, signedBy: missing.pub", "no such file"),
        (f"{APP}, signedBy: null", "signedBy"),
        (f"{APP}, signedBy: ha.yaml", "public key"),
        (f"{APP}, signedBy: ed25519.pub", "neither ECDSA P-256 nor RSA"),
        ("./app.tar, signedBy: ed25519.pub", "signature of an archive"),
    ],
)
def test_a_mistake_in_an_entry_has_its_line(tmp_path: Path, entry: str, problem: str) -> None:
    tar_of(tmp_path / "app.tar", docker([APP]))
    key = Ed25519PrivateKey.generate().public_key()
    (tmp_path / "ed25519.pub").write_bytes(key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    with pytest.raises(BakeError, match=f"ha.yaml:7:.*{problem}"):
        site(tmp_path, f"images: [{{image: {entry}}}]")


def with_chart(folder: Path, monkeypatch: pytest.MonkeyPatch, entries: str, *, is_guess: bool = False) -> Build:
    """Return a site whose chart names APP. Its app.tar has that image for amd64."""
    tar_of(folder / "app.tar", docker([APP]))
    monkeypatch.setattr(sources, "images_of_charts", lambda _: {"default/a": [NamedImage(APP, "", is_guess)]})
    return site(folder, f"images: [{entries}]\nhelmCharts: [{{name: a, chart: 'oci://r.example/a', version: 1.0.0}}]")


@pytest.mark.parametrize(
    ("entries", "is_guess", "warns"),
    [
        ("", False, True),
        (APP, False, True),
        ("app.tar", False, True),
        (f"{{image: {APP}, pools: [gpu, edge]}}", False, True),
        (f"{{image: {APP}, pools: [gpu]}}", True, False),
        ("{image: app.tar, pools: [gpu]}", True, False),
    ],
)
def test_an_arm64_worker_does_not_forbid_an_amd64_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, entries: str, is_guess: bool, warns: bool
) -> None:
    if "app.tar" not in entries:
        publish_image(tmp_path, APP)
    build = with_chart(tmp_path, monkeypatch, entries, is_guess=is_guess)
    assert obtain(build, "arm64") == []
    assert [image.reference for image in obtain(build, "amd64")] == [APP]
    names = [warning.name for warning in build.host.progress.warning_log.entries if APP in warning.name]
    assert names == ([f"image-architecture:{APP}"] if warns else [])
    assert sources.Images(build).is_intact("arm64"), "each build would repeat the step"


@pytest.mark.parametrize(("platform", "pools"), [("s390x", ""), ("amd64", "edge"), ("arm64", "gpu")])
def test_an_image_that_none_of_its_nodes_can_run_is_refused(tmp_path: Path, platform: str, pools: str) -> None:
    publish_index(tmp_path, APP, platform)
    with pytest.raises(BakeError, match=rf"ha.yaml:7:10: .* is for linux/{platform}, not for"):
        served(site(tmp_path, f"images: [{{image: {APP}, pools: [{pools}]}}]"))


def test_a_locked_image_still_completes_an_archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    digest = publish_index(tmp_path, APP, "amd64", "arm64")
    build = with_chart(tmp_path, monkeypatch, "app.tar")
    build.host.choices.remember("tags", APP, digest)
    assert [image.digest for image in obtain(build, "arm64")] == [digest]
    assert f"sha256:{served(build).names[APP]}" != digest, "upstream's index lacks the archive's image"


def test_one_archive_may_have_images_of_different_architectures(tmp_path: Path) -> None:
    entries = [{"Config": arch, "RepoTags": [f"{arch}:1"], "Layers": []} for arch in ("amd64", "arm64")]
    configs = {arch: docker([], arch)["c.json"] for arch in ("amd64", "arm64")}
    tar_of(tmp_path / "all.tar", {**configs, "manifest.json": json.dumps(entries).encode()})
    [image] = obtain(site(tmp_path, "images: [all.tar]"), "arm64")
    assert list(image.platforms) == ["arm64"]


def test_a_tag_may_also_be_listed_with_its_own_digest(tmp_path: Path) -> None:
    earlier = publish_image(tmp_path, APP)
    digest = publish_index(tmp_path, APP, "amd64")
    names = served(site(tmp_path, f"images: [{APP}, {APP}@{digest}]")).names
    assert names == dict.fromkeys([APP, f"docker.io/team/app@{digest}"], digest.removeprefix("sha256:"))
    with pytest.raises(BakeError, match="two different images"):
        obtain(site(tmp_path, f"images: [{APP}, {APP}@{earlier}]"), "amd64")


@pytest.mark.slow
@pytest.mark.parametrize("entries", ["", "team/app:1", "app.tar"])
@pytest.mark.parametrize("platforms", ["", "amd64 s390x", "amd64 arm64"])
def test_an_import_gives_the_same_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, entries: str, platforms: str
) -> None:
    digest = publish_index(tmp_path, APP, *platforms.split()) if platforms else publish_image(tmp_path, APP)
    outside = with_chart(tmp_path, monkeypatch, entries)
    outside.host.choices.remember("tags", APP, digest)
    other_download = outside.host.cache.path(plant(outside.host))
    stand_ins = {
        "debian_versions.packages_of_all_roles": lambda _: [],
        "Binaries.obtain": lambda *_: [],
        "native_arch": lambda: None,
        "native_programs": lambda _, names: dict.fromkeys(names, other_download),
        "charts.obtain": lambda *_: other_download,
        "obtain_and_check": lambda *_: Examination({"default/a": [NamedImage(APP, "", False)]}, []),
    }
    for name, function in stand_ins.items():
        monkeypatch.setattr(f"{export.__name__}.{name}", function)
    monkeypatch.setattr("nodebake.builder.sources.releases.is_cut_off", lambda _: False)
    monkeypatch.setattr(wheels, "collect", lambda *_: None)
    monkeypatch.setattr(wheels, "own_wheel", lambda: b"Nodebake")
    export.write_export(outside)
    (tmp_path / "inside").mkdir()
    inside = with_chart(tmp_path / "inside", monkeypatch, entries)
    inside.host.mirror = None
    path = outside.host.build / "ha-export.tar"
    export.import_export(inside, str(path), hash_file(path))
    assert served(inside) == served(outside)
