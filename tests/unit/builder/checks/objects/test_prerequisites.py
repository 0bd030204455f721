"""Default namespaces, and the errors for missing Namespaces, missing definitions and Helm's hooks."""

import json
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.checks.objects import prerequisites
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster, ManifestFile
from nodebake.builder.model.resources import RBAC, resource, rule
from nodebake.builder.render import operator_objects
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeErrors
from tests.support import samples
from tests.support.builder.build_host import FILE, Host

SHOP = resource("v1", "Namespace", "shop")
SETTINGS = resource("v1", "ConfigMap", "settings")
IN_SHOP = resource("v1", "ConfigMap", "settings", namespace="shop")
WIDGETS = samples.definition("example.com", "Widget")
WIDGET = resource("example.com/v1", "Widget", "a")
ROUTE = resource("gateway.networking.k8s.io/v1", "HTTPRoute", "web")
TLS_ROUTE = {**ROUTE, "kind": "TLSRoute"}


def hook(value: str) -> Object:
    return {**SETTINGS, "metadata": {"name": "settings", "annotations": {"helm.sh/hook": value}}}


def controller(group: str, binding: str = "ClusterRoleBinding") -> list[Object]:
    """Return the rights of a service account that may create everything in an API group."""
    role = {"apiGroup": RBAC, "kind": "ClusterRole", "name": "operator"}
    account = {"kind": "ServiceAccount", "name": "operator", "namespace": "kube-system"}
    return [
        resource(f"{RBAC}/v1", "ClusterRole", "operator", rules=[rule(group, "*", "create")]),
        resource(f"{RBAC}/v1", binding, "operator", roleRef=role, subjects=[account]),
    ]


def cluster_with(folder: Path, objects: list[Object], namespace: str | None = None, **settings: Any) -> Cluster:
    """Return a cluster whose one manifest has an object in each line."""
    file = folder / "m.json"
    file.write_text("\n".join(map(json.dumps, objects)))
    return samples.ha(extra_objects=(ManifestFile(file, namespace),), **settings)


def test_only_objects_that_need_a_namespace_and_name_none_get_the_default(tmp_path: Path) -> None:
    expected = [
        (SETTINGS, "shop"),
        (resource("v1", "ConfigMap", "other", namespace="kube-system"), "kube-system"),
        (SHOP, None),
        (WIDGET, "shop"),
        (resource("example.com/v1", "Fleet", "a"), None),
        (resource("example.com/v1", "Node", "a"), "shop"),
        (samples.definition("example.com", "Fleet", "Cluster"), None),
    ]
    cluster = cluster_with(tmp_path, [item for item, _ in expected], "shop")
    loaded = operator_objects.load(cluster.extra_objects)
    assert [item["metadata"].get("namespace") for item in loaded] == [namespace for _, namespace in expected]


ACCEPTED: dict[str, tuple[list[Object], dict[str, Any]]] = {
    "prerequisites come last": ([IN_SHOP, WIDGET, SHOP, WIDGETS], {}),
    "namespaces of Kubernetes": ([SETTINGS, resource("v1", "ConfigMap", "a", namespace="kube-public")], {}),
    "namespace of an add-on": ([resource("v1", "ConfigMap", "a", namespace="nodebake-metrics")], {"metrics": True}),
    "kind of an add-on": ([ROUTE], {"ingress": True}),
    "kind of a later version of an add-on": ([TLS_ROUTE], {"ingress": True}),
    "ignored namespace": ([resource(f"{RBAC}/v1", "ClusterRole", "a", namespace="nowhere")], {}),
    "aggregated API": ([WIDGET, resource("apiregistration.k8s.io/v1", "APIService", "v1.example.com")], {}),
    "hook of Helm 2": ([hook("crd-install")], {}),
}


@pytest.mark.parametrize(("objects", "settings"), ACCEPTED.values(), ids=ACCEPTED)
def test_complete_objects_are_accepted(objects: list[Object], settings: dict[str, Any], tmp_path: Path) -> None:
    assert prerequisites.check(cluster_with(tmp_path, objects, **settings)) == []


# objects, line, part of the message
REJECTED: dict[str, tuple[list[Object], int, str]] = {
    "no Namespace": (
        [SETTINGS, IN_SHOP, IN_SHOP],
        2,
        "cannot apply ConfigMap shop/settings and 1 more: nothing creates the Namespace shop\n  -> add this",
    ),
    "mistyped Namespace": ([resource("v1", "Namespace", "shops"), IN_SHOP], 2, "Did you mean shops?"),
    "add-on is off": ([resource("v1", "ConfigMap", "a", namespace="nodebake-ingress")], 1, "nothing creates"),
    "namespace is a list": ([{**WIDGET, "metadata": {"name": "a", "namespace": []}}], 1, "namespace must be a string"),
    "no definition": ([SHOP, WIDGET], 2, "no CustomResourceDefinition defines Widget in example.com/v1"),
    "version is not served": (
        [WIDGETS, {**WIDGET, "apiVersion": "example.com/v1alpha1"}],
        2,
        "Did you mean Widget in example.com/v1?",
    ),
    "kind of an add-on": ([ROUTE], 1, "enable addons.ingress"),
    "chart of RKE2": ([resource("helm.cattle.io/v1", "HelmChart", "a")], 1, "with its values in helmCharts"),
    "mistyped kind, with a controller": (
        [WIDGETS, {**WIDGET, "kind": "Widgets"}, *controller("*")],
        2,
        "Did you mean Widget",
    ),
    "controller of another group": ([WIDGET, *controller("example.com")], 1, "defines Widget"),
    "controller of one namespace": ([WIDGET, *controller("*", "RoleBinding")], 1, "defines Widget"),
    "hook": ([SHOP, hook("pre-delete")], 2, "it is a Helm hook (pre-delete)"),
}


@pytest.mark.parametrize(("objects", "line", "message"), REJECTED.values(), ids=REJECTED)
def test_errors_have_their_file_and_line(objects: list[Object], line: int, message: str, tmp_path: Path) -> None:
    with pytest.raises(BakeErrors) as caught:
        prerequisites.check(cluster_with(tmp_path, objects, ingress=False))
    [error] = caught.value.errors
    assert str(error.where) == f"{tmp_path}/m.json:{line}"
    assert message in str(error)


def test_the_obtained_definitions_of_an_addon_decide_about_its_kinds(tmp_path: Path) -> None:
    obtained = [Manifest(samples.definition("gateway.networking.k8s.io", "TLSRoute"), "the add-on ingress")]
    assert prerequisites.check(cluster_with(tmp_path, [TLS_ROUTE], ingress=True), obtained) == []
    with pytest.raises(BakeErrors, match="defines HTTPRoute") as caught:
        prerequisites.check(cluster_with(tmp_path, [ROUTE], ingress=True), obtained)
    assert "enable addons" not in str(caught.value)


def test_a_definition_that_a_controller_may_create_is_a_warning(tmp_path: Path) -> None:
    [(_, warning, _)] = prerequisites.check(cluster_with(tmp_path, [WIDGET, *controller("apiextensions.k8s.io")]))
    assert warning.startswith(f"{tmp_path}/m.json:1: no CustomResourceDefinition defines Widget")
    assert "only after a controller creates the definition" in warning


def test_an_operator_may_add_kinds_to_the_group_of_its_own_definition(tmp_path: Path) -> None:
    machine = resource("kubevirt.io/v1", "VirtualMachine", "a")
    objects = [samples.definition("kubevirt.io", "KubeVirt"), machine, *controller("apiextensions.k8s.io")]
    [warning] = prerequisites.check(cluster_with(tmp_path, objects))
    assert warning.name == "rejected:VirtualMachine"


def test_the_default_namespace_must_exist_and_is_part_of_the_generation(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (tmp_path / "shop").mkdir()
    host.file("shop/settings.json", json.dumps(SETTINGS))
    first = host.build(host.file("ha.yaml", f"{FILE}extraObjects: [shop]\n"))
    file = host.file("ha.yaml", f"{FILE}extraObjects: [{{path: shop, namespace: shop}}]\n")
    with pytest.raises(BakeErrors, match=r"shop/settings\.json:1: cannot apply ConfigMap shop/settings"):
        prerequisites.check(host.create_build(file).cluster)
    host.file("shop/namespace.json", json.dumps(SHOP))
    second = host.build(file)
    third = host.build(host.file("ha.yaml", f"{FILE}extraObjects: [{{path: shop, namespace: default}}]\n"))
    assert first < second < third
