"""Only a pod's ephemeral volume is scratch space, and scaling a StatefulSet is no accident."""

import json
from dataclasses import asdict
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from nodebake.agent.backup.object_collector import Collector
from nodebake.agent.backup_store import bound_claims, session
from nodebake.agent.kube.client import ApiError
from nodebake.agent.status.cluster import recreated_claims
from nodebake.agent.volumes import set_aside_list
from nodebake.protocol.backups.claims import Method

OLD_UID = "01234567-0123-0123-0123-0123456789ab"
NODE = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["worker-1"]}]}


def on(day):
    return datetime(2027, 1, day, tzinfo=UTC)


def claim(name, day=9, **metadata):
    metadata |= {"name": name, "namespace": "shop", "uid": name, "creationTimestamp": on(day).isoformat()}
    content = {"metadata": metadata, "spec": {"volumeName": name}, "status": {"phase": "Bound"}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", **content}


def cluster(claims, result=None, **lists):
    """Return a client. `result` is on the volume of the first claim."""

    def call(_, path, **__):
        for pod in lists.get("pods", ()):
            if path == f"/api/v1/namespaces/shop/pods/{pod['metadata']['name']}":
                return pod
        raise ApiError(404, "not found")

    names = [item["metadata"]["name"] for item in claims]
    annotations = {bound_claims.RESULT: json.dumps({names[0]: asdict(result)} if result else {})}
    spec = {"local": {"path": "/data"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [NODE]}}}
    volumes = [{"metadata": {"name": name, "annotations": annotations}, "spec": spec, "status": {}} for name in names]
    lists |= {"persistentvolumeclaims": claims, "persistentvolumes": volumes}
    return Mock(items=lambda path, **_: lists.get(path.rpartition("/")[2], []), call=call)


@pytest.mark.parametrize(
    ("name", "kind", "volumes", "is_copied"),
    [
        ("db-1-cache", "Pod", [{"name": "cache", "ephemeral": {}}], False),
        ("db-1-cache", "Pod", None, False),  # the pod has just been deleted
        ("db-1-cache", "Pod", [{"name": "cache", "persistentVolumeClaim": {"claimName": "db-1-cache"}}], True),
        ("db-1-data", "Pod", [{"name": "cache", "ephemeral": {}}], True),  # for other pods
        ("data-db-1", "Pod", None, True),  # a StatefulSet scales down
        ("db-1-data", "Cluster", None, True),
    ],
)
def test_an_owned_claim_and_its_data_are_saved_unless_it_is_an_ephemeral_volume(name, kind, volumes, is_copied):
    owned = claim(name, ownerReferences=[{"kind": kind, "name": "db-1", "controller": True}])
    api = cluster([owned], pods=[{"metadata": {"name": "db-1"}, "spec": {"volumes": volumes}}] if volumes else [])
    [found] = bound_claims.read(api, True)
    assert found.coverage.method == (Method.FILES if is_copied else Method.OPTED_OUT)
    assert Collector(api)._is_saved(owned) == is_copied


@pytest.mark.parametrize("place", ["the backup target", "worker-1"])
@pytest.mark.parametrize(
    ("policy", "generation", "set_day", "higher_day", "is_reported"),
    [
        ("Delete", 3, 1, 9, False),
        ("Retain", 3, 1, 9, True),
        ("Delete", 1, 1, 9, True),  # it has never been scaled
        ("Delete", 3, 8, 9, True),  # the data belongs to an earlier StatefulSet
        ("Delete", 3, 1, 1, True),  # scaling would also have deleted the claim with the higher ordinal
    ],
)
def test_a_new_claim_is_a_problem_unless_scaling_explains_it(
    place, policy, generation, set_day, higher_day, is_reported
):
    """The earlier claim had data until day 5, and the new one is from day 9."""
    metadata = {"name": "db", "namespace": "shop", "generation": generation}
    spec = {"persistentVolumeClaimRetentionPolicy": {"whenScaled": policy}}
    stateful_set = {
        "metadata": {**metadata, "creationTimestamp": on(set_day).isoformat()},
        "spec": {**spec, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]},
    }
    claims = [claim("data-db-9"), claim("data-db-0", 1), claim("data-db-10", higher_day), claim("other")]
    if place == "worker-1":
        entry = {"volume": f"/claims/pvc-{OLD_UID}_shop_data-db-9", "name": "deleted-20270105T000000Z-01234567"}
        node = {"name": place, "annotations": {set_aside_list.ANNOTATION: json.dumps({"entries": [entry]})}}
        api = cluster(claims, statefulsets=[stateful_set], nodes=[{"metadata": node}])
    else:
        new = bound_claims.Claim("shop/data-db-9", claims[0], {}, [], Mock())
        copies = [Mock(uid=uid, time=on(day), is_empty=False, doubt="") for uid, day in ((OLD_UID, 5), (new.uid, 9))]
        for copy in copies:
            copy.configure_mock(name=new.name, is_consistent=True, describe=str)
        api = cluster(claims, session.result_for(new, copies), statefulsets=[stateful_set])
    texts = [problem.text for problem in recreated_claims.problems(api, bound_claims.read(api, True))]
    assert [f"shop/data-db-9 was created again, and {place}" in text for text in texts] == [True] * is_reported


@pytest.mark.parametrize(
    ("owner", "cluster_day", "claim_day", "is_reported"),
    [
        ("cluster", 1, 9, False),
        ("another operator", 1, 9, True),
        ("cluster", 8, 9, True),  # the data belongs to an earlier Cluster
        ("cluster", 5, 5, True),  # the Cluster was created again while the earlier claim was still being deleted
    ],
)
def test_a_replica_that_cloudnativepg_has_replaced_is_no_problem(owner, cluster_day, claim_day, is_reported):
    reference = {"apiVersion": "postgresql.cnpg.io/v1", "kind": "Cluster", "name": "db", "uid": owner}
    entry = {"volume": f"/claims/pvc-{OLD_UID}_shop_db-2", "name": "deleted-20270105T000100Z-01234567"}
    node = {"name": "worker-1", "annotations": {set_aside_list.ANNOTATION: json.dumps({"entries": [entry]})}}
    database = {"metadata": {"uid": "cluster", "creationTimestamp": on(cluster_day).isoformat()}}
    claims = [claim("db-2", claim_day, ownerReferences=[reference])]
    api = cluster(claims, clusters=[database], nodes=[{"metadata": node}])
    assert len(list(recreated_claims.problems(api, bound_claims.read(api, True)))) == is_reported
