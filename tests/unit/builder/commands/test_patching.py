"""Find and obtain other versions of components at upstream's release hosts, on a build host without Go."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.commands.arguments import command_line
from nodebake.builder.commands.outdated import outdated
from nodebake.builder.commands.sites import Directory
from nodebake.builder.model.versions import SERIES
from nodebake.builder.site.context import Build
from nodebake.builder.sources import binaries, checksums, images, patch_releases, records
from nodebake.builder.sources.components import components_of, load_components, versions_of
from nodebake.builder.tasks.steps.sources import Binaries, Images
from nodebake.builder.util.errors import BakeError
from tests.support.builder.build_host import FILE, Host
from tests.support.dependencies.release_hosts import DEFINITION, ReleaseHosts, hosts
from tests.support.dependencies.sources import new_run
from tests.support.servers import body, status

__all__ = ["hosts"]

PINNED = load_components()
GATEWAY_API = "https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.7.0/standard-install.yaml"
EVERYTHING = """\
kubernetes: {version: v1.37.99}
addons: {ingress: true, serviceAddresses: [192.168.10.200-192.168.10.220]}
helmCharts: []
"""


def create_build(folder: Path, versions: Mapping[str, str], text: str = "") -> Build:
    host = Host(folder)
    build = host.create_build(host.file("c.yaml", f"versions: {json.dumps(versions)}\n{text}{FILE}"))
    build.host = new_run(folder)
    return build


def publish(hosts: ReleaseHosts, name: str, version: str) -> None:
    hosts.publish(name, version, {file: f"{file} {version}".encode() for file in PINNED[name].files or [name]})


@pytest.mark.slow
def test_every_component_gets_the_version_of_the_cluster_file(hosts: ReleaseHosts, tmp_path: Path) -> None:
    versions = {name: f"{series}.99" for name, series in SERIES.items()} | {"traefik": "v3.8.99"}
    build = create_build(tmp_path, versions, EVERYTHING)
    versions["kubernetes"] = "v1.37.99"
    for name, version in versions.items():
        publish(hosts, name, version)
    hosts.publish_definitions("metallb", versions["metallb"], [DEFINITION])
    hosts.add_file(GATEWAY_API, json.dumps(DEFINITION).encode())
    Binaries(build).run("amd64")
    files = {file.name: file.path.read_text() for file in records.read_fetched(build.record("binaries", "amd64"))}
    expected = {file: f"{file} {version}" for name, version in versions.items() for file in PINNED[name].files}
    assert files.items() >= expected.items()
    without_shell = create_build(tmp_path, {"pause": "3.10.99"}, "addons: {localStorage: false}\n").cluster
    assert images.obtain(without_shell, "amd64", build.host, [])[0].reference == "registry.k8s.io/pause:3.10.99"
    locked = " ".join(build.host.choices.section(checksums.SECTION))
    assert all(version in locked for version in versions.values())
    hosts.requests.clear()
    Binaries(build).run("amd64")
    assert hosts.requests == []


@pytest.mark.parametrize(("step", "name"), [(Binaries, "runc"), (Images, "pause")])
def test_another_version_repeats_the_step(tmp_path: Path, step: Any, name: str) -> None:
    before = step(create_build(tmp_path, {})).inputs("amd64")
    assert step(create_build(tmp_path, {name: f"{SERIES[name]}.99"})).inputs("amd64") != before


def test_a_version_that_does_not_exist_is_an_error_at_its_line(hosts: ReleaseHosts, tmp_path: Path) -> None:
    build = create_build(tmp_path, {"runc": "v1.5.99"})
    with pytest.raises(BakeError, match=r"c.yaml:1:20: cannot find runc v1.5.99 at https://github.com/"):
        binaries.obtain(components_of(build.cluster)["runc"], "amd64", build.host)


@pytest.mark.parametrize("mirror", ["http://127.0.0.1:1", None], ids=["mirror", "redirect"])
@pytest.mark.parametrize("name", ["runc", "flannel"])
def test_no_checksum_comes_over_plain_http(hosts: ReleaseHosts, tmp_path: Path, name: str, mirror: str | None) -> None:
    hosts.faults = dict.fromkeys(("github.com", "ghcr.io"), status(302, Location="http://127.0.0.1:1/checksum"))
    host = new_run(tmp_path, mirror=mirror)
    with pytest.raises(BakeError, match="plain HTTP"):
        binaries.obtain(PINNED[name].at(f"{SERIES[name]}.99"), "amd64", host)
    assert not host.choices.path.exists()


@pytest.mark.slow
def test_outdated_lists_the_newest_patch_releases(hosts: ReleaseHosts, tmp_path: Path) -> None:
    build = create_build(tmp_path, {"runc": "v1.5.0", "pause": "3.10"})
    newer = [("runc", "v1.5.1"), ("runc", "v1.5.4"), ("runc", "v1.6.0"), ("pause", "3.10.1")]
    for name, version in (*versions_of(build.cluster).items(), *newer):
        publish(hosts, name, version)
    hosts.blocked = {"dl.k8s.io"}
    result = outdated(build)
    entries = {entry["name"]: entry for entry in json.loads(json.dumps(result.document))["components"]}
    different = {name: entry["newest"] for name, entry in entries.items() if entry["newest"] != entry["version"]}
    assert different == {"kubernetes": None, "runc": "v1.5.4", "pause": "3.10.1"}
    assert entries["runc"]["advisories"]["GHSA-g2c3-j8g3-7gpw"] == "v1.5.3"
    assert ["runc", "v1.5.0", "v1.5.4", "versions.runc"] in map(str.split, result.text.splitlines())
    [error] = result.errors
    assert "dl.k8s.io" in str(error)
    assert not build.host.choices.path.exists() and not build.store_dir.exists()


@pytest.mark.slow
def test_outdated_asks_once_for_all_sites(hosts: ReleaseHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    builds = [create_build(tmp_path, {"runc": version}) for version in ("v1.5.0", "v1.5.0", "v1.5.1")]
    for build, name in zip(builds, ("ams1", "fra1", "lon1"), strict=True):
        build.cluster = replace(build.cluster, name=name)
    for name, version in (*versions_of(builds[0].cluster).items(), ("runc", "v1.5.1")):
        publish(hosts, name, version)
    outdated(builds[0])
    for_one_site = len(hosts.requests)
    hosts.requests.clear()
    monkeypatch.setattr(command_line, "directory", Directory(builds[:2], {}))
    assert not outdated(builds[0]).errors and len(hosts.requests) == for_one_site
    monkeypatch.setattr(command_line, "directory", Directory(builds, {}))
    first, second = outdated(builds[0]).text.split("\n\nSite lon1:\n")
    assert first.startswith("Sites ams1, fra1:\n")
    assert ["runc", "v1.5.0", "v1.5.1", "versions.runc"] in map(str.split, first.splitlines())
    assert ["runc", "v1.5.1", "up", "to", "date"] in map(str.split, second.splitlines())


@pytest.mark.slow
def test_a_release_candidate_is_downloaded_and_its_release_is_newer(hosts: ReleaseHosts, tmp_path: Path) -> None:
    candidate = PINNED["kubernetes"].at("v1.38.0-rc.1")
    for version in (candidate.version, "v1.38.0"):
        publish(hosts, "kubernetes", version)
        files = binaries.obtain(candidate.at(version), "amd64", new_run(tmp_path))
        assert {(file.origin.version, file.origin.source) for file in files} == {(version, "release")}
        assert patch_releases.newest(candidate, "amd64", new_run(tmp_path)) == version


@pytest.mark.parametrize("name", ["runc", "flannel"])
def test_a_broken_source_is_not_up_to_date(hosts: ReleaseHosts, tmp_path: Path, name: str) -> None:
    for answer in (status(404), status(403), body(b"<html>Please log in</html>")):
        hosts.faults = dict.fromkeys(("github.com", "ghcr.io"), answer)
        with pytest.raises(BakeError):
            patch_releases.newest(PINNED[name], "amd64", new_run(tmp_path))
