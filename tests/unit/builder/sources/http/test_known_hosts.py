"""A chart's registry is contacted only if it is public, or if the operator has named it."""

import socket
from pathlib import Path

import pytest

from nodebake.builder.model.files import NamedImage
from nodebake.builder.site.context import Build
from nodebake.builder.sources.http import known_hosts
from nodebake.builder.tasks.steps import sources
from nodebake.builder.util.errors import BakeError
from tests.support.applications.charts import publish_image
from tests.support.builder.build_host import FILE, Host
from tests.support.images.images_step import obtain, without_own_images  # noqa: F401 # a fixture
from tests.support.manual import runbook

LINE = '- host: "supplier.test:5000"'


def site(folder: Path, monkeypatch: pytest.MonkeyPatch, image: NamedImage, keys: str = "") -> Build:
    monkeypatch.setattr(sources, "images_of_charts", lambda _: {"default/a": [image]})
    host = Host(folder)
    in_repository = "{name: b, chart: b, repo: 'https://repository.test', version: 1.0.0}"
    charts = f"helmCharts: [{{name: a, chart: 'oci://charts.test/a', version: 1.0.0}}, {in_repository}]"
    return host.create_build(host.file("c.yaml", f"{FILE}{charts}\n{keys}"))


@pytest.mark.parametrize(
    "registry", ["supplier.test:5000", "secret.charts.test", "charts.test:1", "secret.ghcr.io", "repository.test"]
)
def test_an_unknown_registry_is_not_even_looked_up(
    registry: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_: pytest.fail(f"{host} was looked up"))
    line = f'- host: "{registry}"'
    image = NamedImage(f"{registry}/a:1", "", is_guess=False)
    with pytest.raises(BakeError, match=f"(?s)c.yaml:7:14: .*{line}"):
        obtain(site(tmp_path, monkeypatch, image), "amd64")
    build = site(tmp_path, monkeypatch, image._replace(is_guess=True))
    obtain(build, "amd64")
    [warning] = build.host.progress.warning_log.entries
    assert line in warning.text


@pytest.mark.parametrize(
    ("registry", "keys"),
    [
        ("supplier.test:5000", f"downloads:\n  hosts:\n    {LINE}"),
        ("supplier.test:5000", f"registries:\n  {LINE}"),
        ("supplier.test", "images: ['supplier.test/team/other:1']"),
        ("charts.test", ""),
        ("docker.io", ""),
    ],
)
def test_naming_a_registry_once_is_enough(
    registry: str, keys: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = f"{registry}/team/a:1"
    publish_image(tmp_path, name)
    publish_image(tmp_path, f"{registry}/team/other:1")
    build = site(tmp_path, monkeypatch, NamedImage(name, "", is_guess=False), keys)
    build.host.mirror = str(tmp_path)
    assert name in [image.reference for image in obtain(build, "amd64")]


def test_the_reference_lists_the_public_hosts() -> None:
    page = runbook.section("completeness-checks")
    assert [host for host in known_hosts.PUBLIC if f"`{host}`" not in page] == []
