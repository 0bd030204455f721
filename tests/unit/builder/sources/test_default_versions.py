"""The default version of a component depends on its source."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nodebake.builder.checks import advisories
from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Source
from nodebake.builder.model.versions import numbers
from nodebake.builder.sources.binaries import lock_entry, with_sources
from nodebake.builder.sources.components import COMPONENTS, components_of, load_components, versions_of
from tests.support import samples
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.dependencies.release_hosts import CDNS, ReleaseHosts, hosts
from tests.support.dependencies.sources import new_run
from tests.tools.missing_digests import missing_digests

__all__ = ["hosts"]

CONTAINERD = load_components()["containerd"]
COMPILED = CONTAINERD.version
RELEASED = (CONTAINERD.released or CONTAINERD).version


@pytest.mark.parametrize(
    ("argument", "locked", "version"),
    [
        ("modules", "release", COMPILED),
        ("release", "modules", RELEASED),
        (None, "modules", COMPILED),
        (None, "release", RELEASED),
    ],
)
def test_the_argument_or_the_lock_decides(
    tmp_path: Path, argument: Source | None, locked: Source, version: str
) -> None:
    host = new_run(tmp_path, source=argument)
    host.choices.remember("components", "containerd/amd64", {"source": locked, "toolchain": "", "files": {}})
    cluster = with_sources(samples.ha(), host)
    assert versions_of(cluster)["containerd"] == version
    for chosen in (COMPILED, RELEASED):
        assert versions_of(replace(cluster, versions=(("containerd", chosen),)))["containerd"] == chosen


def test_sites_with_other_versions_share_the_source_but_not_the_entry(tmp_path: Path) -> None:
    host = replace(new_run(tmp_path), site="fra1")
    other = CONTAINERD.at("v2.99.0")
    lock_entry(other, "amd64", host).replace({"source": "modules", "toolchain": "", "files": {}})
    assert lock_entry(CONTAINERD, "amd64", host).claimed() is None
    assert versions_of(with_sources(samples.ha(), host))["containerd"] == COMPILED


def test_only_a_first_build_asks_the_release_hosts(hosts: ReleaseHosts, tmp_path: Path) -> None:
    cluster = with_sources(samples.ha(), new_run(tmp_path))
    assert not hosts.requests
    assert not list(advisories.warnings(cluster))
    assert versions_of(with_sources(cluster, new_run(tmp_path), probe=True))["containerd"] == RELEASED
    hosts.blocked = {*CDNS, "get.helm.sh"}
    assert versions_of(with_sources(cluster, new_run(tmp_path), probe=True))["containerd"] == COMPILED


def test_each_default_has_digests_that_were_taken_for_its_version() -> None:
    """A digest selects an image, so one that is left from an earlier version would silently install that version."""
    stated = dict(
        re.findall(r"^([\w-]+):.*\n(?:  .*\n)*?  # Digests of (\S+): \w", COMPONENTS.read_text(), re.MULTILINE)
    )
    defaults = [entry.released or entry for entry in load_components().values()]
    assert stated == {component.name: component.version for component in defaults}
    assert ': ""' not in COMPONENTS.read_text()
    assert [component.name for component in defaults if not component.release.sha256] == ["metallb"]
    assert all(component.definitions.sha256 for component in defaults if component.definitions)


def test_no_downloaded_default_has_a_known_advisory() -> None:
    for component in load_components().values():
        assert not advisories.affecting(component.released or component), component.name
        assert not component.released or numbers(component.version) < numbers(component.released.version)


@pytest.mark.parametrize(
    ("source", "series", "gateway_api"), [("release", (3, 7), "v1.6"), ("modules", (3, 6), "v1.4")]
)
def test_each_traefik_gets_its_own_gateway_api(tmp_path: Path, source, series, gateway_api) -> None:
    addons = "addons: {ingress: true, serviceAddresses: [192.168.10.200-192.168.10.220]}\n"
    cluster = validation.load(Host(tmp_path).file("c.yaml", addons + FILE), now=NOW)
    traefik = components_of(with_sources(cluster, new_run(tmp_path, source=source)))["traefik"]
    assert numbers(traefik.version)[:2] == series
    assert f"/{gateway_api}." in traefik.definitions.url


def test_neither_version_gets_the_others_digests_or_modules(tmp_path: Path) -> None:
    entry = yaml.safe_load(COMPONENTS.read_text())["coredns"]
    (tmp_path / "c.yaml").write_text(yaml.safe_dump({"coredns": entry | {"released": "v9.9.9"}}))
    compiled = load_components(tmp_path / "c.yaml")["coredns"]
    released = compiled.at("v9.9.9")
    assert compiled.is_pinned and compiled.release.sha256 == {"amd64": {"": ""}, "arm64": {"": ""}}
    assert not released.is_pinned and released.release == load_components()["coredns"].release


@pytest.mark.slow
def test_each_missing_digest_is_found(hosts: ReleaseHosts, tmp_path: Path) -> None:
    for name, component in load_components().items():
        programs = {file: f"{file} {{arch}}".encode() for file in component.files}
        hosts.publish(name, (component.released or component).version, programs)
    digests = dict(missing_digests(new_run(tmp_path)))
    images = load_components()["metallb"].files  # components.yaml has no place for their digests
    assert len(set(digests.values())) == COMPONENTS.read_text().count(': ""') + len(images)
