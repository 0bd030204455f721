"""Images of containers are required. Other texts are guesses, which never fail a build."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nodebake.builder.checks import references
from nodebake.builder.checks.objects import named_images
from nodebake.builder.model.cluster import Cluster, HelmChart
from nodebake.builder.model.files import File, NamedImage
from nodebake.builder.render import operator_objects
from nodebake.builder.sources import images, records
from nodebake.builder.tasks.steps import sources
from nodebake.builder.util.compact_json import json_list
from nodebake.builder.util.errors import BakeError, Location
from tests.support import samples
from tests.support.applications.charts import job, publish_image
from tests.support.builder.build_host import FILE, Host

POLICY = """\
apiVersion: kyverno.io/v1
kind: ClusterPolicy
metadata: {name: only-our-registries}
spec: {rules: [{validate: {pattern: {spec: {containers: [{image: "IMAGE"}]}}}}]}
"""


def cluster_with(folder: Path, manifest: str, keys: str = "") -> Cluster:
    host = Host(folder)
    host.file("m.yaml", manifest)
    return host.create_build(host.file("c.yaml", f"{FILE}extraObjects: [{{path: m.yaml, {keys}}}]\n")).cluster


@pytest.mark.parametrize("pattern", ["one.example.internal/* | two.example.internal/*", "!*:latest", "{{ image }}"])
def test_a_pattern_in_a_policy_is_not_an_image(pattern: str, tmp_path: Path) -> None:
    cluster = cluster_with(tmp_path, POLICY.replace("IMAGE", pattern))
    assert named_images.check(cluster, []) == []
    source = cluster.extra_objects
    loaded = operator_objects.load(source)
    data = json_list(loaded, digests=operator_objects.digests(loaded, bytes(32)))
    assert not list(references.requirements_of(File("/etc/nodebake/objects/10-cluster.yaml", data=data), cluster))


def test_the_placeholder_of_istio_is_not_an_image(tmp_path: Path) -> None:
    assert named_images.check(cluster_with(tmp_path, job("j", "auto")), []) == []


def test_a_missing_guess_is_a_warning(tmp_path: Path) -> None:
    [warning] = named_images.check(cluster_with(tmp_path, POLICY.replace("IMAGE", "a.example/b:1")), [])
    assert warning.name == "possible-image:a.example/b:1" and warning.text.startswith(f"{tmp_path}/m.yaml:1: ")


def test_a_missing_image_of_a_container_is_an_error_unless_it_is_ignored(tmp_path: Path) -> None:
    with pytest.raises(BakeError, match=r"m\.yaml:2: the machines would lack the image docker\.io/library/app:latest"):
        named_images.check(cluster_with(tmp_path, "---\n" + job("j", "app")), [])
    for pattern in ("app", "docker.io/*"):
        assert named_images.check(cluster_with(tmp_path, job("j", "app"), f"ignoreImages: ['{pattern}']"), []) == []


@pytest.mark.parametrize(
    ("spec", "names"),
    [
        ("{repository: a.example/b, image: c, version: v1}", ["a.example/b/c:v1"]),
        (f"{{repository: a.example, image: c, version: 'sha256:{'0' * 64}'}}", [f"a.example/c@sha256:{'0' * 64}"]),
        ("{repository: a.example/b, image: c, version: v1, enabled: false}", []),
        ("{image: 'a.example/b:v2', version: v1}", ["a.example/b:v2"]),
        ("{image: {name: a.example/b, tag: v1}}", ["a.example/b:v1"]),
        ("{release: {name: shop, tag: v1}}", []),
        ("{repository: stable, chart: shop, version: v1}", []),
    ],
)
def test_a_reference_may_be_split_into_fields(spec: str, names: list[str]) -> None:
    item = yaml.safe_load(f"{{apiVersion: a.example/v1, kind: A, metadata: {{name: a}}, spec: {spec}}}")
    assert [image.name for image in named_images.find([item], samples.ha())] == names


@pytest.mark.parametrize(("kind", "field", "count"), [("ConfigMap", "data", 1), ("Secret", "stringData", 0)])
def test_the_values_of_a_secret_are_never_shown_or_pulled_as_images(kind: str, field: str, count: int) -> None:
    item = {"apiVersion": "v1", "kind": kind, "metadata": {"name": "a"}, field: {"login": "a.example/b/user:password"}}
    assert len(named_images.find([item], samples.ha())) == count


@pytest.mark.parametrize("by_digest", [False, True])
def test_a_guess_that_cannot_be_pulled_is_a_warning_until_it_was_pulled_once(by_digest: bool, tmp_path: Path) -> None:
    mirror = tmp_path / "mirror"
    mirror.mkdir()
    host = replace(Host(tmp_path).create_build(Host(tmp_path).file("c.yaml")).host, mirror=str(mirror))
    host.named_hosts = frozenset(["a.example"])
    chart = HelmChart("app", "app", "app.tgz", Location(tmp_path))
    guess = NamedImage("a.example/b:1", "A a: spec", is_guess=True)
    with pytest.raises(BakeError, match="ignoreImages"):
        images._images_of_charts({guess._replace(is_guess=False): chart}, "amd64", host)
    assert images._images_of_charts({guess: chart, guess._replace(place="B b: spec"): chart}, "amd64", host) == []
    [warning] = host.progress.warning_log.select(acknowledged=False)
    assert warning.name == "possible-image:a.example/b:1"
    digest = publish_image(mirror, guess.name)
    if by_digest:
        guess = guess._replace(name=f"a.example/b@{digest}")
    assert images._images_of_charts({guess: chart}, "amd64", host)
    assert images._images_of_charts({guess: chart}, "arm64", host) == []
    shutil.rmtree(mirror / "a.example")
    shutil.rmtree(host.cache.root / "sha256")
    with pytest.raises(BakeError, match="cannot pull"):
        images._images_of_charts({guess: chart}, "amd64", host)


@pytest.mark.parametrize(("name", "is_intact"), [("possible-image", False), ("possible-image:a.example/b:1", True)])
def test_a_failed_guess_is_tried_again_until_its_own_warning_is_acknowledged(
    name: str, is_intact: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(tmp_path)
    build = host.create_build(host.file("c.yaml", f"{FILE}acknowledgedWarnings: ['{name}']\n"))
    records.write(build.paths.record("images", "amd64"), [], build.record_digests)
    monkeypatch.setattr(sources, "images_of_charts", lambda _: {"a/a": [NamedImage("a.example/b:1", "", True)]})
    assert sources.Images(build).is_intact("amd64") == is_intact
