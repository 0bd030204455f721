"""A rehearsal judges custom resources, and proves a controller's images only if it has seen that controller work."""

from collections.abc import Sequence
from typing import Any

import pytest

from nodebake.builder.lab.rehearsal import proofs
from nodebake.builder.lab.rehearsal.settling import Settling
from nodebake.builder.lab.rehearsal.verdicts import SiteState, Snapshot, Status, Verdict
from nodebake.protocol.types import Json
from tests.support import samples
from tests.support.applications.controllers import deployment, injector, rights
from tests.support.builder.cluster_files import NOW

READY, UNTESTABLE, _, FAILED = Status
AGENT = "a.example/agent:1"
CONTROLLERS = ["Deployment/shop/operator@1.0", "Deployment/shop/other@1.0"]
IMAGES = "Images of Deployment shop/operator"
DATABASE = "Database.a.example shop/db"
OWNER = {"apiVersion": "a.example/v1", "kind": "Database", "name": "db", "uid": "db", "controller": True}
WRITES = rights("databases/status.a.example", "update")
SERVING = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
UNSCHEDULABLE = {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]}


def pod(*images: str, status: Json = SERVING, **metadata: Any) -> Json:
    spec = {"containers": [{"name": image, "image": image} for image in images or [AGENT]]}
    spec |= {} if status is UNSCHEDULABLE else {"nodeName": "worker"}
    metadata = {"name": "db-1", "namespace": "shop", "uid": "pod", "creationTimestamp": ""} | metadata
    return {"kind": "Pod", "metadata": metadata, "spec": spec, "status": status}


def running(name: str) -> Json:
    item = deployment(name, AGENT)
    item["metadata"] |= {"generation": 1, "uid": name, "managedFields": [{"manager": "helm"}]}
    item["spec"]["replicas"] = 1
    return item | {"status": {"observedGeneration": 1, "availableReplicas": 1}}


def database(ready: str = "True", spec: Json | None = None, **condition: Any) -> Json:
    status = {"status": {"conditions": [{"type": "Ready", "status": ready, **condition}]}} if ready else {}
    metadata = {"name": "db", "namespace": "shop", "uid": "db", "generation": 2}
    return {"apiVersion": "a.example/v1", "kind": "Database", "metadata": metadata, "spec": spec, **status}


def judge(*objects: Json, custom: Sequence[Json] = (), column: str = "Ready") -> dict[str, Verdict]:
    """Return the final rows of a step."""
    versions = [{"additionalPrinterColumns": [{"name": column}]}]
    spec = {"group": "a.example", "names": {"kind": "Database", "plural": "databases"}, "versions": versions}
    node = {"kind": "Node", "metadata": {"name": "worker"}, "status": SERVING}
    items = [{"kind": "CustomResourceDefinition", "spec": spec}, node, running("operator"), *objects]
    state = SiteState(samples.ha(), {AGENT, "a.example/proxy:1"}, controllers=CONTROLLERS)
    snapshot = Snapshot(state, [{"status": {}} | item for item in items], NOW, custom)
    settling = Settling(lambda _: ())
    settling.observe(snapshot.verdicts(), 0)
    rows = settling.result([])
    return rows | proofs.verdicts(snapshot, rows)


@pytest.mark.parametrize(
    ("resource", "status", "reason"),
    [
        (database(), READY, ""),
        (database("False", reason="NoPrimary", message="no quorum"), FAILED, "reports NoPrimary: no quorum"),
        (database("Unknown"), FAILED, "does not report it as ready"),
        (database(observedGeneration=1), FAILED, "has not seen the last change"),
        (database(""), FAILED, "no operator has written its status"),
    ],
)
def test_a_custom_resource_must_become_ready(resource: Json, status: Status, reason: str) -> None:
    row = judge(custom=[resource])[DATABASE]
    assert row.status is status and reason in row.reason


@pytest.mark.parametrize("status", [None, "text", {"conditions": "text"}, {"conditions": [{}]}])
def test_a_resource_without_a_notion_of_readiness_has_no_row(status: object) -> None:
    assert DATABASE not in judge(custom=[database() | {"status": status}], column="Age")


def test_a_resource_whose_pod_needs_another_machine_has_not_failed() -> None:
    rows = judge(*WRITES, pod(status=UNSCHEDULABLE, ownerReferences=[OWNER]), custom=[database("False")])
    assert rows[DATABASE].status is rows[IMAGES].status is UNTESTABLE


def test_resources_that_cannot_be_listed_are_not_taken_for_ready() -> None:
    snapshot = Snapshot(SiteState(samples.ha(), ()), [], NOW, [], "the conversion webhook failed")
    assert snapshot.verdicts()["Custom resources"].status is Status.WAITING


def test_a_working_resource_proves_only_its_operator() -> None:
    other = [running("other"), *rights("*.*", "*", "other")]
    rows = judge(*WRITES, *other, pod(ownerReferences=[OWNER]), custom=[database()])
    assert (rows[IMAGES].status, rows[IMAGES].started_images) == (READY, [AGENT])
    assert rows["Images of Deployment shop/other"].status is UNTESTABLE


def test_an_image_that_the_resource_names_is_not_remembered() -> None:
    row = judge(*WRITES, pod(ownerReferences=[OWNER]), custom=[database(spec={"imageName": AGENT})])[IMAGES]
    assert (row.status, row.started_images) == (READY, [])


def test_a_pod_without_an_owner_proves_the_controller_in_its_namespace() -> None:
    assert judge(pod(managedFields=[{"manager": "scanner"}]))[IMAGES].status is READY


def test_an_added_container_proves_its_injector() -> None:
    owner = {"kind": "Deployment", "name": "web", "controller": True}
    row = judge(*injector("pods"), running("web"), pod(AGENT, "a.example/proxy:1", ownerReferences=[owner]))[IMAGES]
    assert (row.status, row.started_images) == (READY, ["a.example/proxy:1"])


NO_PROOFS = {
    "idle": [],
    "a pod of the site": [pod(managedFields=[{"manager": "nodebake"}])],
    "a pod of a ReplicaSet": [pod(ownerReferences=[{"kind": "ReplicaSet", "name": "a", "controller": True}])],
    "another namespace": [pod(namespace="elsewhere")],
    "two candidates": [running("other"), pod()],
    "another operator's resource": [pod(ownerReferences=[OWNER])],
    "an image of the earlier state": [pod("a.example/agent:0")],
    "a missing image elsewhere": [pod(), pod("a.example/b:1", status={"phase": "Pending"}, namespace="elsewhere")],
}


@pytest.mark.parametrize("objects", NO_PROOFS.values(), ids=NO_PROOFS)
def test_a_ready_controller_alone_is_no_proof(objects: list[Json]) -> None:
    rows = judge(*objects, custom=[database()])
    assert (rows["Deployment shop/operator"].status, rows[IMAGES].status) == (READY, UNTESTABLE)


def test_an_unready_resource_is_no_proof_although_its_pods_run() -> None:
    assert judge(*WRITES, pod(ownerReferences=[OWNER]), custom=[database("False")])[IMAGES].status is UNTESTABLE


def test_a_missing_image_is_attributed_to_its_controller() -> None:
    waiting = pod("a.example/b:1", status={"phase": "Pending"}, ownerReferences=[OWNER])
    assert judge(*WRITES, waiting, custom=[database("False")])[IMAGES].missing_images == ["a.example/b:1"]
