"""The commands that stop a claim's pods before a restore."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

from nodebake.agent.kube.client import Api
from nodebake.agent.volumes.restore import keeping_claims, stop_commands


def test_the_commands_wait_for_all_pods_of_a_stateful_set() -> None:
    workload = {"kind": "StatefulSet", "metadata": {"name": "db", "namespace": "shop"}, "spec": {"replicas": 3}}
    api = cast(Api, SimpleNamespace(call=lambda *_, **__: workload))
    owner = {"kind": "StatefulSet", "name": "db", "controller": True}
    stop, _ = stop_commands(api, [{"metadata": {"name": "db-0", "namespace": "shop", "ownerReferences": [owner]}}])
    assert stop == [
        "kubectl -n shop scale statefulset/db --replicas=0",
        "kubectl -n shop wait statefulset/db --for=jsonpath={.status.replicas}=0 --timeout=1h",
    ]


def test_scaling_down_deletes_no_claim() -> None:
    spec = {"replicas": 1, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}
    workload = {"kind": "StatefulSet", "metadata": {"name": "db", "namespace": "shop"}, "spec": spec}
    api = cast(Api, SimpleNamespace(call=lambda *_, **__: workload))
    owner = {"kind": "StatefulSet", "name": "db", "controller": True}
    stop, start = stop_commands(api, [{"metadata": {"name": "db-0", "namespace": "shop", "ownerReferences": [owner]}}])
    assert '"whenScaled":"Retain"' in stop[0] and stop[1].endswith("--replicas=0")
    assert start[0].endswith("--replicas=1") and '"whenScaled":"Delete"' in start[1]
    assert keeping_claims(api, stop, start) == (stop, start)
    assert keeping_claims(api, stop[1:], start[:1]) == (stop, start), "the commands that 0.4.0 has recorded"
