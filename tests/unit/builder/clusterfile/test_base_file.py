"""A cluster file is merged with its base file, and each value keeps its own file."""

import re
from pathlib import Path

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.tasks.steps.disks import Disks
from nodebake.builder.util.errors import BakeError, single_errors
from tests.support.applications.charts import package
from tests.support.builder.build_host import NOW, Host
from tests.support.security.certificates import private_ca
from tests.support.sites import many_sites

CHARTS = """\
helmCharts:
  - {name: db, namespace: data, chart: app.tgz}
  - {name: shop, namespace: shop, chart: app.tgz, valuesFile: values.yaml}
"""
# Every key that names a file. The files' contents fit.
PATHS = """\
images: [app.tgz, {image: "a.test/a:1", signedBy: missing.pem}]
extraObjects: [objects, values.yaml]
registries: [{host: a.test, ca: ca.pem, username: u, passwordFile: values.yaml, machinesPull: missing}]
downloads: {hosts: [{host: b.test, ca: ca.pem, username: u, passwordFile: values.yaml}]}
operatingSystem: {trustedCAs: [ca.pem], files: [{path: /etc/a, source: values.yaml}]}
monitoring: {syslog: {server: 10.0.1.5, ca: ca.pem}}
kubernetes: {etcd: {backupTarget: {url: "https://10.0.1.6/a", username: u, passwordFile: values.yaml}}}
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for folder in (tmp_path, tmp_path / "sites"):
        folder.mkdir(exist_ok=True)
        package(folder / "app.tgz")
        (folder / "values.yaml").write_text("a: 1\n")
    return tmp_path


def load(root: Path, base: str = "", site: str = "") -> Cluster:
    return validation.load(many_sites.write(root, base, fra1=site)[0], now=NOW)


def errors(root: Path, base: str = "", site: str = "") -> list[str]:
    with pytest.raises(BakeError) as caught:
        load(root, base, site)
    return [str(error).replace(f"{root}/", "") for error in single_errors(caught.value)]


def test_mappings_merge_and_other_values_replace(root: Path) -> None:
    base = "access: {clusterAdmins: [alice, bob], approval: group}\nkubelet: {maxPods: 50}\n"
    cluster = load(root, base, "access: {clusterAdmins: [carol]}\nkubelet: {maxPods: 60}\n")
    assert (cluster.admins, cluster.approval, cluster.max_pods) == (("carol",), "group", 60)
    assert cluster.nodes[0].network.device == "eno1" and str(cluster.nodes[0].address) == "10.0.1.11"


def test_a_site_adds_values_and_releases_to_those_of_the_base(root: Path) -> None:
    own = "helmCharts: [{name: db, namespace: other, chart: app.tgz}, {name: shop, valuesFile: [values.yaml]}]"
    database, shop, other = load(root, CHARTS, own).helm_charts
    assert [database.title, shop.title, other.title] == ["data/db", "shop/shop", "other/db"]
    assert shop.values_files == (root / "values.yaml", root / "sites/values.yaml")
    assert (shop.file, other.file) == (root / "app.tgz", root / "sites/app.tgz")
    assert str(shop.where) == f"{root}/base.yaml:5:5"
    _, shop = load(root, CHARTS, "helmCharts: [{name: shop, chart: app.tgz}]").helm_charts
    assert (shop.file, shop.where.file) == (root / "sites/app.tgz", root / "sites/fra1.yaml")
    assert load(root, CHARTS, "helmCharts: []").helm_charts == ()


@pytest.mark.parametrize("source", ["chart: shop, repo: 'https://a.test'", "chart: 'oci://a.test/shop', signedBy: a"])
def test_a_site_replaces_a_chart_from_a_repository(root: Path, source: str) -> None:
    base = f"helmCharts: [{{name: shop, {source}, version: 1.0.0, valuesFile: values.yaml}}]"
    [shop] = load(root, base, "helmCharts: [{name: shop, chart: app.tgz}]").helm_charts
    assert (shop.file, shop.values_files) == (root / "sites/app.tgz", (root / "values.yaml",))


def test_a_chart_from_another_registry_still_needs_the_signature_of_the_base(root: Path) -> None:
    base = "helmCharts: [{name: shop, chart: 'oci://a.test/shop', version: 1.0.0, signedBy: missing.pem}]"
    [error] = errors(root, base, "helmCharts: [{name: shop, chart: 'oci://b.test/shop'}]")
    assert "cannot read missing.pem" in error


def test_values_do_not_reach_one_of_two_releases_by_chance(root: Path) -> None:
    base = CHARTS.replace("name: db", "name: shop")
    [error] = errors(root, base, "helmCharts: [{name: shop, valuesFile: values.yaml}]")
    assert error.startswith("sites/fra1.yaml:5:14: cannot extend a release")
    first, _ = load(root, base, "helmCharts: [{name: shop, namespace: shop, valuesFile: values.yaml}]").helm_charts
    assert not first.values_files


def test_each_path_of_the_base_is_relative_to_the_base(root: Path) -> None:
    private_ca(root, "a.test")[0].rename(root / "ca.pem")
    (root / "objects").mkdir()
    (root / "objects/a.yaml").touch()
    assert [error.partition(": there")[0] for error in errors(root, PATHS)] == [
        "base.yaml:3:51: cannot read missing.pem"
    ]
    cluster = load(root, PATHS.replace(", signedBy: missing.pem", "") + CHARTS)
    assert set(re.findall(rf"{root}/sites/[\w.]*", repr(cluster))) == {f"{root}/sites/fra1.yaml"}
    assert cluster.images[0] == f"{root}/app.tgz"


@pytest.mark.parametrize(
    ("base", "site", "expected"),
    [
        ("kubelet: {maxPod: 1}", "kubelet: {config: {}}", "base.yaml:3:11: unknown key kubelet.maxPod"),
        ("kubelet: {maxPods: 1}", "kubelet: {maxPods: 0}", "sites/fra1.yaml:5:20: maxPods must be at least 1"),
        ("kubelet: {maxPods: 900}", "", "base.yaml:3:20: a node has room for 253 pods"),
        ("kubelet: [", "", "base.yaml:4:1: invalid YAML"),
        ("name: all", "", "base.yaml:3:1: a base file cannot have the key name"),
        ("base: base.yaml", "", "base.yaml:3:1: a base file cannot have the key base"),
        (CHARTS, "helmCharts: [{name: shop, valuesFile: no}]", "sites/fra1.yaml:5:39: each item of valuesFile must"),
        (CHARTS, "helmCharts: [{name: shop, valuesFile: a.yaml}]", "sites/fra1.yaml:5:39: cannot read a.yaml"),
        (CHARTS, "helmCharts: [{name: shpo}]", "sites/fra1.yaml:5:14: this entry of helmCharts has no chart"),
        (CHARTS, "helmCharts: [shop]", "sites/fra1.yaml:5:14: each item of helmCharts must be a mapping"),
        (CHARTS.replace("values.", "a."), "helmCharts: [{name: shop, valuesFile: values.yaml}]", "base.yaml:5:63: "),
    ],
)
def test_an_error_names_the_file_with_the_mistake(root: Path, base: str, site: str, expected: str) -> None:
    [error] = errors(root, f"{base}\n", site)
    assert error.startswith(expected)


@pytest.mark.parametrize("value", ["missing.yaml", ".", "[a]", "", "a" * 5000])
def test_a_base_must_be_a_file(root: Path, value: str) -> None:
    file = Host(root).file("fra1.yaml", f"name: fra1\nbase: {value}\n")
    with pytest.raises(BakeError, match=r"fra1.yaml:2:\d: cannot read the base file"):
        validation.load(file, now=NOW)


def test_an_error_about_existing_keys_names_the_line_in_the_base(root: Path) -> None:
    Host(root).build(many_sites.write(root, fra1="")[0])
    with pytest.raises(BakeError, match=r"base.yaml:3:25: keyType must stay"):
        Host(root).build(many_sites.write(root, "certificates: {keyType: rsa-2048}", fra1="")[0])


def test_only_merged_values_make_a_new_generation(root: Path) -> None:
    host = Host(root)
    [file] = many_sites.write(root, fra1="")
    with_base = file.read_text()
    own = with_base.replace("base: ../base.yaml", "apiVersion: nodebake/v1").replace("/24", "/24, interface: eno1")
    assert host.build(host.file("sites/fra1.yaml", own)) == 1
    assert host.build(host.file("sites/fra1.yaml", with_base)) == 1
    assert host.build(many_sites.write(root, "kubelet: {maxPods: 50}", fra1="")[0]) == 2


def test_wipe_does_not_reach_the_disk_of_a_site(root: Path) -> None:
    base = "operatingSystem: {installDisk: {serial: A1, wipe: true}}"
    rule = load(root, base, "operatingSystem: {installDisk: {serial: B2}}").nodes[0].install_disk
    assert rule and (rule.serial, rule.wipe) == ("B2", False)


def test_null_does_not_remove_a_key_of_the_base(root: Path) -> None:
    [error] = errors(root, "kubelet: {maxPods: 50}", "kubelet: {maxPods: null}")
    assert error.startswith("sites/fra1.yaml:5:20: ") and "move the key from base.yaml" in error


def test_no_remedy_breaks_a_file_that_was_named_by_mistake(root: Path) -> None:
    [error] = errors(root, "name: ams1")
    assert "If this file is a site, correct base" in error
    many_sites.write(root, "nodes: [{name: a, role: control-plane, address: 10.0.1.11}]")
    with pytest.raises(BakeError, match="If this is a base file, name a site's file"):
        validation.load(root / "base.yaml", now=NOW)


@pytest.mark.parametrize(
    ("base", "own", "place"),
    [
        ("operatingSystem: {installDisk: {mirror: true}}", "", "base.yaml:3:41"),
        ("", ", operatingSystem: {installDisk: {mirror: true}}", "sites/fra1.yaml:4:108"),
        ("media: {type: thin}", "", "sites/fra1.yaml:4:9"),
    ],
)
def test_a_refused_disk_image_has_its_line(root: Path, base: str, own: str, place: str) -> None:
    [file] = many_sites.write(root, fra1="")
    (root / "base.yaml").write_text(f"apiVersion: nodebake/v1\n\n{base}")
    file.write_text(file.read_text().replace("}]", own + "}]"))
    build = Host(root).create_build(file)
    with pytest.raises(BakeError, match=f"{place}: cannot build disk images"):
        Disks(build).check(build.cluster.nodes)
