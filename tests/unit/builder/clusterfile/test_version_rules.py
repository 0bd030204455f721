"""The key `versions`, and the warnings about the versions of components."""

from datetime import timedelta
from pathlib import Path

import pytest
import yaml

from nodebake.builder.checks import advisories
from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.versions import SERIES
from nodebake.builder.sources.components import components_of, load_components
from nodebake.builder.util.errors import BakeErrors
from nodebake.builder.util.progress import Lines
from tests.support.builder.build_host import FILE, NOW, Host

INGRESS = "addons: {ingress: true, serviceAddresses: [192.168.10.200-192.168.10.220]}\n"


def load(folder: Path, text: str) -> Cluster:
    return validation.load(Host(folder).file("c.yaml", f"{text}\n{FILE}"), now=NOW)


def test_every_component_can_be_set() -> None:
    series = {name: ".".join(component.version.split(".")[:2]) for name, component in load_components().items()}
    assert yaml.safe_load(advisories.ADVISORIES.read_text()).keys() <= {"reviewed", *series}
    del series["kubernetes"]
    assert series == SERIES


@pytest.mark.parametrize(
    ("text", "column", "message"),
    [
        ("versions: {runk: v1.5.9}", 12, "Did you mean runc?"),
        ("versions: {kubernetes: v1.37.9}", 12, "kubernetes: {version: VERSION}"),
        ("versions: {runc: 1.5.9}", 18, "of the form v1.5.N"),
        ("versions: {runc: v1.5.9/../x}", 18, "is not a release of runc"),
        ("versions: {runc: v1.4.9}", 18, "does not support runc v1.4.9"),
        ("versions: {runc: v2.0.0}", 18, "does not support runc v2.0.0"),
        ("versions: {pause: 3.10}", 19, "with quotes"),
        ("versions: {etcd: v3.6.18}", 18, "of the form v3.7.N"),
        ("versions: {etcd: v3.7.9}\nkubernetes: {version: v1.36.8}", 18, "etcd v3.7.9 with Kubernetes 1.36"),
    ],
)
def test_a_wrong_version_is_one_error(tmp_path: Path, text: str, column: int, message: str) -> None:
    with pytest.raises(BakeErrors) as caught:
        load(tmp_path, text)
    [error] = caught.value.errors
    assert str(error.where).endswith(f"c.yaml:1:{column}") and message in str(error)


def test_etcd_can_be_patched_in_the_series_of_an_older_kubernetes(tmp_path: Path) -> None:
    cluster = load(tmp_path, "versions: {etcd: v3.6.99}\nkubernetes: {version: v1.36.8}")
    assert components_of(cluster)["etcd"].version == "v3.6.99"


def test_later_minor_versions_and_older_releases_get_warnings(tmp_path: Path) -> None:
    cluster = load(tmp_path, "versions: {containerd: v2.99.0, etcd: v3.7.0, runc: v1.5.99}")
    names = [warning.name for warning in (*cluster.warnings, *advisories.warnings(cluster))]
    assert [name for name in names if "version" in name] == ["untested-version:containerd", "untested-version:etcd"]


@pytest.mark.parametrize(("days", "is_old"), [(90, False), (91, True)])
def test_a_build_says_when_the_list_of_advisories_is_old(tmp_path: Path, monkeypatch, days: int, is_old: bool) -> None:
    reviewed = NOW.date() - timedelta(days=days)
    (tmp_path / "advisories.yaml").write_text(f"reviewed: {reviewed}\n")
    monkeypatch.setattr(advisories, "ADVISORIES", tmp_path / "advisories.yaml")
    notes = []
    monkeypatch.setattr(Lines, "note", lambda _, text: notes.append(text))
    host = Host(tmp_path)
    host.record(host.file("c.yaml", FILE))
    assert any(f"advisories is from {reviewed}" in note for note in notes) == is_old


def test_each_build_warns_of_the_advisories_of_a_used_component(tmp_path: Path) -> None:
    def warnings(text: str) -> list[str]:
        host = Host(tmp_path)
        log = host.record(host.file("c.yaml", text + FILE)).host.progress.warning_log
        return [warning.text for warning in log.entries if warning.name.startswith("advisories:traefik")]

    affected = "versions: {traefik: v3.6.12}\n"
    assert warnings(affected) == []
    [text] = warnings(INGRESS + affected)
    assert "GHSA-fgjj-px3w-67xx" in text and "Set versions.traefik to v3.7.13 or later" in text
    assert warnings(INGRESS + affected) == [text]
    assert warnings(INGRESS + "versions: {traefik: v3.7.13}\n") == []
