"""The check of objects and charts runs only if its inputs change, and earlier steps survive malformed objects."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.checks import changes
from nodebake.builder.checks.objects import named_images, prerequisites
from nodebake.builder.render import operator_objects
from nodebake.builder.site.fingerprint import digest
from nodebake.builder.tasks.steps.charts import Charts
from tests.support.applications.charts import package
from tests.support.builder.build_host import FILE, Host


@pytest.mark.parametrize(
    ("keys", "runs"),
    [
        ("kubelet: {maxPods: 90, config: {serializeImagePulls: false}}", False),
        ("pools: [{name: worker, role: worker, count: 1, firstAddress: 192.168.10.21}]", False),
        ("kubernetes: {version: v1.36.0}", True),
        ("kubernetes: {apiServer: {extraArgs: {service-node-port-range: 3000-4000}}}", True),
        ("kubernetes: {apiServer: {podSecurity: {defaults: {enforce: restricted}}}}", True),
        ("networking: {serviceSubnet: 10.77.0.0/24}", True),
        ("addons: {networkPolicy: false}", True),
    ],
)
def test_only_a_relevant_change_starts_a_server(keys: str, runs: bool, tmp_path: Path) -> None:
    host = Host(tmp_path)
    package(tmp_path / "a.tgz")

    def fingerprint(more: str) -> str:
        file = host.file("ha.yaml", f"{FILE}{more}helmCharts: [{{name: a, chart: a.tgz}}]")
        return digest(Charts(host.create_build(file)).inputs(None))

    assert (fingerprint("") != fingerprint(f"{keys}\n")) == runs


def damaged(value: Any) -> Iterator[Any]:
    """Yield copies in which one part has another type."""
    yield from (None, 1, "a", [[]], {})
    if isinstance(value, dict):
        yield from ({**value, key: other} for key in value for other in damaged(value[key]))
    elif isinstance(value, list):
        yield from ([other] for other in damaged(value[0]))


def test_malformed_fields_cause_no_traceback_before_the_server_has_seen_them(tmp_path: Path) -> None:
    rbac = "rbac.authorization.k8s.io/v1"
    definition = {"group": "a", "scope": "a", "names": {"kind": "A"}, "versions": [{"name": "v1", "served": True}]}
    samples = [
        ("v1", "Pod", "spec", {"containers": [{"image": "a"}], "volumes": [{"image": {"reference": "a"}}]}),
        ("v1", "PersistentVolume", "spec", {}),
        ("batch/v1", "Job", "spec", {}),
        ("apiextensions.k8s.io/v1", "CustomResourceDefinition", "spec", definition),
        (rbac, "ClusterRole", "rules", [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]),
        (rbac, "ClusterRoleBinding", "roleRef", {"name": "a"}),
        (rbac, "ClusterRoleBinding", "subjects", [{"kind": "ServiceAccount", "name": "a", "namespace": "a"}]),
    ]
    items = [
        {"apiVersion": version, "kind": kind, "metadata": {"name": "a"}, "roleRef": {"name": "a"}, key: other}
        for version, kind, key, value in samples
        for other in damaged(value)
    ]
    host = Host(tmp_path)
    host.file("m.json", "\n".join(map(json.dumps, items)))
    cluster = host.create_build(host.file("ha.yaml", f"{FILE}extraObjects: [m.json]")).cluster
    changes.restricted_values(cluster, bytes(32))
    prerequisites.check(cluster)
    named_images.find(operator_objects.load(cluster.extra_objects), cluster)
