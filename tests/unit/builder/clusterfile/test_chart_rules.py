"""The entries of helmCharts, and what they change in the artifacts."""

from pathlib import Path

import pytest

from nodebake.builder import addons
from nodebake.builder.artifacts import payload
from nodebake.builder.util.errors import BakeErrors
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import cluster, errors, load

REPO = "repo: 'https://charts.example.org'"
MISTAKES = {
    "{name: a, chart: a.tgz, signedBy: a.pub}": "not in an OCI registry",
    f"{{name: a, chart: a, {REPO}, version: 1.0.0, signedBy: a.pub}}": "not in an OCI registry",
    "{name: a, chart: 'oci://r.example/a', version: 1.0.0, signedBy: }": "signedBy has no value",
    "{name: a, chart: missing.tgz}": "there is no such file",
    "{name: a, chart: folder}": "is neither a packaged chart",
    "{name: a, chart: a.tgz, version: 1.0.0}": "version has no effect",
    "{name: a, chart: a.tgz, valuesFile: missing.yaml}": "there is no such file",
    "{name: a, chart: a.tgz}, {name: a, namespace: default, chart: a.tgz}": "default/a twice",
    f"{{name: {'a' * 54}, chart: a.tgz}}": "at most 53 characters",
    f"{{name: a, chart: a, {REPO}}}": "needs one exact version",
    f"{{name: a, chart: a, {REPO}, version: ^1.0.0}}": "needs one exact version",
    f"{{name: a, chart: a, {REPO}, version: 1.10}}": "needs one exact version",
    f"{{name: a, chart: stable/a, {REPO}, version: 1.0.0}}": "must be the name of a chart",
    "{name: a, chart: a, repo: 'oci://r.example', version: 1.0.0}": "an OCI registry has no chart index",
    "{name: a, chart: 'oci://r.example/a:1.0.0', version: 1.0.0}": "cannot get a chart from",
    "{name: a, chart: 'https://r.example/a.tgz', version: 1.0.0}": "cannot get a chart from",
}


@pytest.mark.parametrize("entries", MISTAKES)
def test_a_mistake_gets_one_error_in_its_line(entries: str, tmp_path: Path) -> None:
    (tmp_path / "a.tgz").write_bytes(b"\x1f\x8b")
    [(line, _, problem, remedy)] = errors(tmp_path, cluster(f"helmCharts: [{entries}]"))
    assert line == 8 and MISTAKES[entries] in problem and remedy


ENCRYPTED = "ENC[AES256_GCM,data:YQ==,iv:YQ==,tag:YQ==,type:str]"


@pytest.mark.parametrize(
    "text",
    [
        f"password: {ENCRYPTED}\nsops:\n    mac: {ENCRYPTED}\n",
        f'{{\n\t"sops": {{\n\t\t"mac": "{ENCRYPTED}"\n\t}}\n}}\n',
    ],
)
def test_values_that_sops_has_encrypted_are_refused(text: str, tmp_path: Path) -> None:
    (tmp_path / "a.tgz").touch()
    (tmp_path / "v.yaml").write_text(text)
    [(line, _, problem, remedy)] = errors(
        tmp_path, cluster("helmCharts: [{name: a, chart: a.tgz, valuesFile: v.yaml}]")
    )
    assert line == 8 and "v.yaml: SOPS has encrypted it (line 2)" in problem and "sops decrypt" in remedy


@pytest.mark.parametrize("text", ["sops: {enabled: true}", f"objects:\n  - sops:\n      mac: {ENCRYPTED}\n"])
def test_values_may_configure_sops_or_contain_an_encrypted_object(text: str, tmp_path: Path) -> None:
    (tmp_path / "a.tgz").touch()
    (tmp_path / "v.yaml").write_text(text)
    assert load(tmp_path, cluster("helmCharts: [{name: a, chart: a.tgz, valuesFile: v.yaml}]")).helm_charts


@pytest.mark.parametrize(("line", "has_helm"), [("", False), ("helmCharts: []", True)])
def test_only_control_planes_of_a_cluster_with_the_key_have_helm(line: str, has_helm: bool, tmp_path: Path) -> None:
    view = load(tmp_path, cluster(line)).payload_view
    assert ("helm" in payload.programs(view, "control-plane")) == has_helm
    assert ("helm" not in addons.unused_components(view)) == has_helm
    assert "helm" not in payload.programs(view, "worker")


def test_values_start_a_generation_and_helm_stays_until_the_last_release_is_uninstalled(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.file("a.tgz", "chart")
    host.file("values.yaml", "a: 1")
    file = host.file("ha.yaml", f"{FILE}helmCharts: [{{name: a, chart: a.tgz, valuesFile: values.yaml}}]\n")
    first = host.build(file)
    assert host.build(file) == first
    host.file("values.yaml", "a: 2")
    second = host.build(file)
    assert second > first
    assert host.build(host.file("ha.yaml", file.read_text().replace("a.tgz", "a.tgz, wait: false"))) > second
    with pytest.raises(BakeErrors) as caught:
        host.build(host.file("ha.yaml"))
    assert "must first uninstall default/a" in str(caught.value)
    uninstalling = host.build(host.file("ha.yaml", f"{FILE}helmCharts: []\n"))
    with pytest.raises(BakeErrors, match="add accept=helmCharts"):  # that bundle may have been skipped
        host.build(host.file("ha.yaml"))
    host.build(host.file("ha.yaml"), since=uninstalling)


def test_skipping_definitions_makes_a_new_generation(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.file("a.tgz", "chart")
    entries = [f"{{name: a, chart: a.tgz, skipCrds: {value}}}" for value in ("false", "[]", "[a.b.test]", "true")]
    generations = [host.build(host.file("ha.yaml", f"{FILE}helmCharts: [{entry}]\n")) for entry in entries]
    assert generations[0] == generations[1] < generations[2] < generations[3]
