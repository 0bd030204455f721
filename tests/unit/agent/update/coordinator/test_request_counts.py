"""Count the coordinator's requests in a cluster with 5,000 Nodes."""

import re
from collections import defaultdict
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.controller import inventory_configmap
from nodebake.agent.controller.charts import managed_releases
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.object_record import AppliedObject, ObjectRecord
from nodebake.agent.kube.client import Api
from nodebake.agent.kube.resources import NODES
from nodebake.agent.update.coordinator import key_rotation, readiness
from nodebake.agent.update.coordinator.drain import NodeDrain
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import MachineReport, Phase
from nodebake.protocol.updates.rotation import SERVICE_ACCOUNT, RotationStep

NAMES = [f"worker-{number}" for number in range(5000)]
PODS = "/api/v1/namespaces/kube-system/pods"
DAEMON_SETS = "/apis/apps/v1/namespaces/kube-system/daemonsets"


class CountingApi(Api):
    """Serves objects, and lists with pages and a selector for one label. The last ten Nodes are offline."""

    def __init__(self) -> None:
        self.requests = 0
        self.collections: dict[str, dict[str, Json]] = defaultdict(dict)
        for number, name in enumerate(NAMES):
            status = {"conditions": [{"type": "Ready", "status": "True" if number < 4990 else "Unknown"}]}
            self.collections[NODES][name] = {"metadata": {"name": name}, "spec": {}, "status": status}

    def call(self, method: str, path: str, body: Json | None = None, **options: Any) -> Any:
        self.requests += 1
        if path not in self.collections:
            collection, _, name = path.rpartition("/")
            return self.collections[collection][name]
        query = options["query"]
        items = list(self.collections[path].values())
        if query.get("labelSelector"):
            key, *values = re.split(r" in \(|[=,)]", query["labelSelector"])
            items = [item for item in items if item["metadata"]["labels"].get(key) in values]
        start = query.get("continue", 0)
        end = start + int(query.get("limit", len(items)))
        return {"items": items[start:end], "metadata": {"continue": end if end < len(items) else None}}

    def add_failing_daemon_set(self, name: str, nodes: list[str]) -> None:
        self.collections[DAEMON_SETS][name] = {
            "apiVersion": "apps/v1",
            "kind": "DaemonSet",
            "metadata": {"name": name, "namespace": "kube-system", "generation": 1},
            "spec": {"selector": {"matchLabels": {"app": name}}},
            "status": {"observedGeneration": 1, "desiredNumberScheduled": len(nodes)},
        }
        owner = {"kind": "DaemonSet", "name": name, "controller": True}
        for node in nodes:
            metadata = {"name": f"{name}-{node}", "labels": {"app": name}, "ownerReferences": [owner]}
            self.collections[PODS][f"{name}-{node}"] = {"metadata": metadata, "spec": {"nodeName": node}, "status": {}}


@pytest.mark.parametrize(("count", "excused"), [(1, 0), (500, 1)])
def test_the_readiness_check_lists_once(monkeypatch: pytest.MonkeyPatch, count: int, excused: int) -> None:
    api = CountingApi()
    size = len(NAMES) // count
    entries = {}
    for number in range(count):
        name = f"app-{number}"
        api.add_failing_daemon_set(name, NAMES[number * size : (number + 1) * size])
        entries[f"DaemonSet.apps kube-system/{name}"] = AppliedObject(f"{DAEMON_SETS}/{name}", "", "operator")
    monkeypatch.setattr(object_record, "get", lambda api: ObjectRecord(entries))
    monkeypatch.setattr(inventory_configmap, "get", lambda api: None)
    monkeypatch.setattr(managed_releases, "get", lambda api: Mock(releases={}))
    monkeypatch.setattr(readiness, "get_object", lambda *_: {})
    api.collections["/api/v1/pods"] = api.collections[PODS]
    api.collections["/apis/apps/v1/daemonsets"] = api.collections[DAEMON_SETS]
    for path in ("/api/v1/persistentvolumeclaims", "/apis/apps/v1/deployments", "/apis/apps/v1/statefulsets"):
        api.collections[path] = {}
    result = readiness._check(api, Mock(is_rollback=False), 0, {})
    assert (len(result.unready), len(result.excused)) == (count - excused, excused)
    assert api.requests == 21 + 14, "a page of workloads, ten each of Nodes and pods, and the search for custom owners"


def test_a_key_rotation_lists_the_nodes_once() -> None:
    api = CountingApi()
    keys = Mock(step=RotationStep.USE, kinds=[SERVICE_ACCOUNT])
    assert key_rotation.blocker(api, keys, dict.fromkeys(NAMES, MachineReport(phase=Phase.OFFLINE)))
    assert api.requests == 10
    assert not key_rotation.blocker(api, keys, {NAMES[-1]: MachineReport(phase=Phase.OFFLINE)})


def test_a_drain_reads_no_other_pods_to_find_the_replicas_of_coredns() -> None:
    api = CountingApi()
    api.add_failing_daemon_set("agent", NAMES)
    labels = {"k8s-app": "kube-dns", "pod-template-hash": "abc"}
    pod = {"metadata": {"name": "dns", "namespace": "kube-system", "uid": "1", "labels": labels}, "spec": {}}
    for path in (PODS, "/api/v1/pods"):
        api.collections[path]["dns"] = pod
    assert NodeDrain(Mock(), api, NAMES[0]).step("1", {}) == ""
    assert api.requests == 5
