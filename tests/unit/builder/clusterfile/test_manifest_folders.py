"""The entries of extraObjects: files and folders, with or without a default namespace."""

from pathlib import Path

import jsonschema
import pytest

from nodebake.builder.clusterfile import schema, validation
from nodebake.builder.util.errors import BakeErrors
from tests.support.builder.build_host import FILE, NOW


def load(folder: Path, entries: str, *files: str) -> list[tuple[str, str | None]]:
    """Create empty files. Return path and default namespace of the manifests that the entries stand for."""
    for name in files:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    (folder / "c.yaml").write_text(f"{FILE}extraObjects: {entries}\n")
    cluster = validation.load(folder / "c.yaml", now=NOW)
    return [(str(file.path.relative_to(folder)), file.namespace) for file in cluster.extra_objects]


def test_a_folder_stands_for_its_manifests_in_the_order_of_their_names(tmp_path: Path) -> None:
    manifests = ["shop/10.json", "shop/9.yml", "shop/setup/crds.yaml", "shop/web.yaml"]
    ignored = ["shop/README.md", "shop/web.yaml~", "shop/.web.yaml", "shop/.git/x.yaml"]
    files = load(tmp_path, "[z.yaml, {path: shop, namespace: shop}]", "z.yaml", *reversed(manifests), *ignored)
    assert files == [("z.yaml", None), *((name, "shop") for name in manifests)]


def test_each_file_that_is_not_applied_is_named(tmp_path: Path) -> None:
    named = [".old/a.yaml", ".web.yaml", "db", "setup/a.yaml.txt", "web.yaml.j2", "web.yaml~"]
    harmless = ["README.md", "LICENSE", ".gitignore", ".git/a.yaml", "._A.YAML", "A.YAML:Zone.Identifier", ".DS_Store"]
    files = load(tmp_path, "[shop]", *(f"shop/{name}" for name in ("A.YAML", *named, *harmless)))
    assert files == [("shop/A.YAML", None)]
    warnings = [item for item in validation.load(tmp_path / "c.yaml", now=NOW).warnings if item.kind == "ignored-file"]
    assert [warning.text.partition(": ")[0] for warning in warnings] == [
        f"{tmp_path}/shop/{name}" for name in (".old", *named[1:])
    ]


def test_one_file_can_serve_several_namespaces(tmp_path: Path) -> None:
    entries = "[{path: quota.yaml, namespace: a}, {path: quota.yaml, namespace: b}]"
    assert load(tmp_path, entries, "quota.yaml") == [("quota.yaml", "a"), ("quota.yaml", "b")]


@pytest.mark.parametrize(
    ("entries", "file", "column", "message"),
    [
        ("[shop]", "shop/README.md", 16, "cannot use the directory shop: it contains no manifest"),
        ("[{path: shop}]", "shop/base/kustomization.yaml", 23, "kubectl kustomize"),
        ("[shop]", "shop/Chart.yaml", 16, "helm template"),
        ('["."]', "a.yaml", 16, "it contains the cluster file"),
        ("[a.yaml, {path: a.yaml}]", "a.yaml", 24, "contains a.yaml twice"),
        ("[{path: b.yaml}]", "a.yaml", 23, "cannot read b.yaml: there is no such file"),
        ("[{path: a.yaml, namespace: Shop}]", "a.yaml", 42, "capital letters"),
        ("[{path: a.yaml, namespaces: shop}]", "a.yaml", 31, "Did you mean extraObjects[0].namespace?"),
        ("[{namespace: shop}]", "a.yaml", 16, "this entry of extraObjects has no path"),
        ("[12]", "a.yaml", 16, "path must be a string"),
    ],
)
def test_mistakes_have_their_place(entries: str, file: str, column: int, message: str, tmp_path: Path) -> None:
    with pytest.raises(BakeErrors) as caught:
        load(tmp_path, entries, file)
    [error] = caught.value.errors
    assert str(error.where) == f"{tmp_path}/c.yaml:7:{column}"
    assert message in str(error)


@pytest.mark.parametrize(
    ("target", "message"),
    [(".", "is a link to a directory"), ("gone", "is broken"), ("../c.yaml", "leaves the directory")],
)
def test_no_link_is_left_out_silently(target: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/b.yaml").symlink_to(target)
    with pytest.raises(BakeErrors, match=message):
        load(tmp_path, "[shop]", "shop/a.yaml")


@pytest.mark.parametrize(
    "entries",
    [
        "[vendor/link.tgz]",
        "[vendor/folder]",
        "[vendor/folder/a.tgz]",
        "[]\nhelmCharts: [{name: a, chart: vendor/link.tgz}]",
        "[]\nhelmCharts: [{name: a, chart: private/a.tgz, valuesFile: vendor/link.tgz}]",
        "[]\noperatingSystem: {files: [{path: /etc/agent.conf, source: vendor/link.tgz}]}",
        "[]\ndownloads: {hosts: [{host: a.test, username: a, passwordFile: vendor/link.tgz}]}",
        "[]\nregistries: [{host: a.test, username: a, passwordFile: vendor/link.tgz, machinesPull: all}]",
    ],
)
def test_a_supplier_cannot_redirect_a_path_of_the_cluster_file(entries: str, tmp_path: Path) -> None:
    (tmp_path / "vendor").mkdir()
    (tmp_path / "vendor/link.tgz").symlink_to("../private/a.tgz")
    (tmp_path / "vendor/folder").symlink_to("../private")
    with pytest.raises(BakeErrors, match=r"c.yaml:\d:\d+: .* leaves its directory"):
        load(tmp_path, entries, "private/a.tgz", "private/a.yaml")


def test_a_link_to_the_password_for_downloads_may_be_broken_inside_the_air_gap(tmp_path: Path) -> None:
    (tmp_path / "logins").mkdir()
    (tmp_path / "logins/a").symlink_to("gone")
    assert load(tmp_path, "[]\ndownloads: {hosts: [{host: a.test, username: a, passwordFile: logins/a}]}") == []


def test_the_operators_link_and_a_link_within_the_folder_are_followed(tmp_path: Path) -> None:
    (tmp_path / "shared/more").mkdir(parents=True)
    (tmp_path / "shared/more/b.yaml").symlink_to("../a.yaml")
    (tmp_path / "site").mkdir()
    (tmp_path / "site/shop").symlink_to("../shared")
    assert load(tmp_path / "site", "[shop]", "shop/a.yaml") == [("shop/a.yaml", None), ("shop/more/b.yaml", None)]


def test_editors_accept_both_forms() -> None:
    validator = jsonschema.Draft202012Validator(schema.json_schema())
    assert validator.is_valid(
        {"apiVersion": schema.API_VERSION, "name": "a", "extraObjects": ["a.yaml", {"path": "b", "namespace": "b"}]}
    )
    assert not validator.is_valid({"apiVersion": schema.API_VERSION, "name": "a", "extraObjects": [{"namespace": "b"}]})
