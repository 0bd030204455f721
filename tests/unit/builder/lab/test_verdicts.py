"""A rehearsal tells mistakes from the lab's limits, and ends neither too early nor too late."""

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.controller import inventory_configmap
from nodebake.agent.controller.charts import managed_releases
from nodebake.builder.lab.rehearsal.settling import Settling
from nodebake.builder.lab.rehearsal.verdicts import SiteState, Snapshot, Status, Verdict, job_of
from nodebake.builder.model.cluster import HelmChart, LocalVolume, Registry
from nodebake.builder.util.errors import Location
from nodebake.protocol.types import Json
from tests.support import samples
from tests.support.builder.cluster_files import NOW

READY, UNTESTABLE, WAITING, FAILED = Status
SITE = samples.ha(
    nodes=(
        samples.node("db", "worker", 21, labels=(("tier", "db"),), volumes=(LocalVolume("a", "/a", "5Gi", "ssd"),)),
        samples.node("gpu", "worker", 22, labels=(("tier", "gpu"),), taints=("gpu=:NoSchedule",)),
    ),
    storage_classes=("ssd",),
    local_storage="/srv",
    registries=(Registry("site.example", pull_all=True), Registry("docker.io")),
    helm_charts=(HelmChart("shop", "shop", "shop", Location(Path()), ignored_images=("*/optional:*",)),),
)
STATE = SiteState(SITE, {"docker.io/library/app:1"}, {"docker.io/library/arm:1"})
NODE_READY = {"conditions": [{"type": "Ready", "status": "True"}]}
PULLING = {"waiting": {"reason": "ImagePullBackOff"}}
CREATING = {"waiting": {"reason": "ContainerCreating"}}


def ago(seconds: int) -> str:
    return f"{NOW - timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%SZ}"


CRASH = {"terminated": {"exitCode": 7, "reason": "Error", "startedAt": ago(90), "finishedAt": ago(70)}}
LATE_CRASH = {"terminated": CRASH["terminated"] | {"startedAt": ago(200)}}


def item(kind: str, name: str = "a", metadata: Json = {}, **fields: Any) -> Json:  # noqa: B006
    names = {"name": name, "namespace": "shop", "uid": kind, "generation": 1, "creationTimestamp": ago(99)}
    return {"kind": kind, "metadata": names | metadata, "spec": {}, "status": {}, **fields}


def pod(state: Json, image: str = "app:1", phase: str = "Running", **container: Any) -> Json:
    is_ready = "running" in state
    status = {
        "phase": phase,
        "conditions": [{"type": "Ready", "status": str(is_ready)}],
        "containerStatuses": [{"name": "main", "ready": is_ready, "state": state, **container}],
    }
    return item("Pod", spec={"nodeName": "db", "containers": [{"name": "main", "image": image}]}, status=status)


def pending(image: str = "app:1", **spec: Any) -> Json:
    refusal = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "Insufficient gpu"}
    return item(
        "Pod", spec={"containers": [{"name": "main", "image": image}], **spec}, status={"conditions": [refusal]}
    )


def attempt(name: str, source: Json) -> Json:
    owner = {"kind": "Job", "name": "a", "controller": True}
    return {**source, "metadata": {**source["metadata"], "name": name, "ownerReferences": [owner]}}


def event(kind: str, reason: str) -> Json:
    return item(
        "Event",
        involvedObject={"uid": kind, "kind": kind, "name": "gone"},
        type="Warning",
        reason=reason,
        message="the cause",
    )


def claim(storage_class: str, mode: str = "ReadWriteOnce", size: str = "1Gi", **spec: Any) -> Json:
    spec |= {"storageClassName": storage_class, "accessModes": [mode], "resources": {"requests": {"storage": size}}}
    return item("PersistentVolumeClaim", "data", spec=spec)


def daemons(**selector: str) -> Json:
    template = {"metadata": {"labels": {"app": "a"}}, "spec": {"nodeSelector": selector}}
    return item("DaemonSet", spec={"template": template}, status={"observedGeneration": 1})


def service(app: str, port: str | int = 80, metadata: Json = {}) -> Json:  # noqa: B006
    return item("Service", "a", metadata, spec={"selector": {"app": app}, "ports": [{"port": 80, "targetPort": port}]})


def ingress(name: str, port: int) -> Json:
    path = {"backend": {"service": {"name": name, "port": {"number": port}}}}
    return item("Ingress", spec={"rules": [{"http": {"paths": [path]}}]})


def serving(**container: Any) -> Json:
    """Return a pod with the label app=a that has run for ten seconds."""
    result = pod(RUNNING)
    result["metadata"]["labels"] = {"app": "a"}
    result["spec"]["containers"][0] |= container
    return result


def judge(*objects: Json) -> dict[str, Verdict]:
    return Snapshot(STATE, [*objects, item("Node", "db", status=NODE_READY)], NOW).verdicts()


RUNNING = {"running": {"startedAt": ago(10)}}
WITH_CLAIM = pending(volumes=[{"persistentVolumeClaim": {"claimName": "data"}}])
CLAIM = claim("ceph")
FINISHED = serving() | {"status": {"phase": "Succeeded"}}
FAILED_ATTEMPT = attempt("a-1", pod(CRASH, phase="Failed"))
COMPLETE = {"conditions": [{"type": "Complete", "status": "True"}]}
WRONG_TERM = {"matchExpressions": [{"key": "tier", "operator": "In", "values": ["bd"]}]}
WRONG_AFFINITY = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [WRONG_TERM]}}
HOSTNAME = "kubernetes.io/hostname"
ROLE = "node-role.kubernetes.io/"
KILLING = event("Pod", "Killing") | {"message": "Container main failed liveness probe", "lastTimestamp": ago(1)}
WINDOWS = {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "In", "values": ["windows"]}]}
ON_WINDOWS = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [WINDOWS]}}}
DRIVER = {"containers": [{"volumeMounts": [{"mountPropagation": "Bidirectional"}]}]}
CASES = {
    "class of a driver": (
        [WITH_CLAIM, CLAIM, daemons() | {"spec": {"template": {"spec": DRIVER}}}],
        UNTESTABLE,
        "ceph",
    ),
    "absent architecture": ([daemons(**{"kubernetes.io/arch": "s390x"})], UNTESTABLE, "architecture"),
    "Windows": ([daemons() | {"spec": {"template": {"spec": {"affinity": ON_WINDOWS}}}}], UNTESTABLE, "system"),
    "ready": ([pod(RUNNING)], READY, ""),
    "starting": ([pod(CREATING)], WAITING, "ContainerCreating"),
    "crashed": ([pod(CRASH)], FAILED, "code 7"),
    "ready between crashes": ([pod(RUNNING, lastState=CRASH)], FAILED, "code 7"),
    "restarted after a long run": ([pod(RUNNING, lastState=LATE_CRASH)], WAITING, "code 7"),
    "down after a long run": ([pod({"waiting": {}}, lastState=LATE_CRASH)], FAILED, "code 7"),
    "restarted by a probe": ([pod(RUNNING, lastState=LATE_CRASH), KILLING], FAILED, "liveness probe"),
    "recovered": ([pod({"running": {"startedAt": ago(30)}}, lastState=CRASH)], READY, ""),
    "no Secret": ([pod(CREATING), event("Pod", "FailedMount")], FAILED, "the cause"),
    "no image": ([pod(PULLING, "team/db")], FAILED, "missing image docker.io/team/db:latest"),
    "image of another pool": ([pod(PULLING)], FAILED, "ImagePullBackOff"),
    "ignored image that is needed": ([pod(PULLING, "optional:1")], FAILED, "missing image"),
    "image under another name": ([pod({"terminated": {"exitCode": 0}}, "other:1", imageID="1")], WAITING, ""),
    "site's registry": ([pod(PULLING, "site.example/a:1")], UNTESTABLE, "registry"),
    "arm64": ([pod(PULLING, "arm:1")], UNTESTABLE, "arm64"),
    "GPU": ([pending("optional:1")], UNTESTABLE, "Insufficient gpu"),
    "GPU without image": ([pending("cuda:1")], FAILED, "missing image"),
    "GPU without model": ([pending(volumes=[{"name": "m", "image": {"reference": "m:1"}}])], FAILED, "library/m:1"),
    "no pod network": ([pending(), item("Node")], WAITING, ""),
    "busy machine": ([pending(nodeSelector={HOSTNAME: "db", f"{ROLE}worker": ""})], UNTESTABLE, "Insufficient"),
    "wrong hostname": ([pending(nodeSelector={HOSTNAME: "bd"})], FAILED, "no machine"),
    "wrong nodeName": ([pending(nodeName="bd")], FAILED, "no machine"),
    "machine that the update adds": ([pending(nodeName="new"), item("Node", "new")], WAITING, ""),
    "wrong role": ([pending(nodeSelector={f"{ROLE}master": ""})], FAILED, "no machine"),
    "wrong storage": ([pending(nodeSelector={"node-restriction.kubernetes.io/storage": "a"})], FAILED, "no machine"),
    "wrong label": ([pending(nodeSelector={"tier": "bd"})], FAILED, "no machine"),
    "wrong affinity": ([pending(affinity={"nodeAffinity": WRONG_AFFINITY})], FAILED, "no machine"),
    "no toleration": ([pending(nodeSelector={"tier": "gpu"})], FAILED, "no machine"),
    "toleration": ([pending(nodeSelector={"tier": "gpu"}, tolerations=[{"key": "gpu"}])], UNTESTABLE, "such as gpu"),
    "unknown label": ([pending(nodeSelector={"level": "db"})], UNTESTABLE, "lack level"),
    "no claim": ([WITH_CLAIM], FAILED, "does not exist"),
    "wrong class": ([WITH_CLAIM, CLAIM], FAILED, "unknown StorageClass"),
    "no disks": ([WITH_CLAIM, CLAIM, item("StorageClass", "ceph")], UNTESTABLE, "ceph"),
    "shared claim": ([WITH_CLAIM, claim("local-path", "ReadWriteMany")], FAILED, "ReadWriteMany"),
    "block device": ([WITH_CLAIM, claim("local-path", volumeMode="Block")], FAILED, "Block"),
    "large claim": ([WITH_CLAIM, claim("ssd", size="6Gi")], FAILED, "6Gi"),
    "fitting claim": ([WITH_CLAIM, claim("ssd", size="5Gi")], UNTESTABLE, "Insufficient"),
    "probe ends the container": ([serving(), KILLING], FAILED, "liveness probe"),
    "wrong selector": ([service("b"), serving()], FAILED, "app=b matches no pod"),
    "wrong port": ([service("a", "web"), serving(ports=[{"name": "http"}])], FAILED, "named web"),
    "Service of an idle workload": ([service("a"), daemons(level="db")], UNTESTABLE, "DaemonSet shop/a"),
    "Service of a finished hook": ([service("a", "web"), daemons(level="db"), FINISHED], UNTESTABLE, "DaemonSet"),
    "Service of a controller": ([service("a", metadata={"ownerReferences": [{}]})], UNTESTABLE, "controller"),
    "wrong backend": ([ingress("b", 80), service("a")], FAILED, "b:80"),
    "wrong port of a backend": ([ingress("a", 81), service("a")], FAILED, "a:81"),
    "failing Job": ([item("Job"), FAILED_ATTEMPT], FAILED, "code 7"),
    "Job's next attempt": ([item("Job"), FAILED_ATTEMPT, attempt("a-2", pod(RUNNING))], WAITING, "not complete"),
    "complete Job": ([item("Job", status=COMPLETE), FAILED_ATTEMPT], READY, "completed"),
    "forbidden pods": ([item("StatefulSet"), event("StatefulSet", "FailedCreate")], FAILED, "the cause"),
    "idle DaemonSet": ([daemons(level="db")], UNTESTABLE, "lack the labels level"),
    "misplaced DaemonSet": ([daemons(tier="bd")], FAILED, "no machine"),
    "no replicas": ([item("Deployment", spec={"replicas": 0})], UNTESTABLE, "scaled to zero"),
    "CronJob without image": ([item("CronJob", spec={"jobTemplate": pending("dump:1")})], FAILED, "dump:1"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_verdict_on_a_workload(case: str) -> None:
    objects, status, reason = CASES[case]
    rows = judge(*objects)
    verdict = rows[f"{objects[0]['kind']} shop/a"]
    assert verdict.status is status and reason in verdict.reason
    assert "Pod shop/a-1" not in rows


def test_names_that_lead_somewhere_have_no_row() -> None:
    objects = [serving(ports=[{"name": "web"}]), service("a", "web"), ingress("a", 80), claim("local-path")]
    assert [title for title in judge(*objects) if "shop/" in title] == ["Pod shop/a", "Helm release shop/shop"]
    assert judge(claim("local-path", "ReadWriteMany"))["PersistentVolumeClaim shop/data"].status is FAILED


def test_a_cron_job_has_the_result_of_the_rehearsals_run() -> None:
    cron_job = item("CronJob", spec={"jobTemplate": {"spec": {}}})
    name = job_of(cron_job)["metadata"]["name"]
    failure = {"conditions": [{"type": "Failed", "status": "True"}]}
    rows = judge(cron_job, item("Job", name, status=COMPLETE), item("Job", "a-29981234", status=failure))
    assert rows["CronJob shop/a"].status is READY and not any(title.startswith("Job ") for title in rows)
    assert judge(cron_job, item("Job", name, status=failure))["CronJob shop/a"].status is FAILED


def test_a_liveness_probe_gets_its_chance() -> None:
    probe = {"initialDelaySeconds": 60, "periodSeconds": 10, "failureThreshold": 3, "timeoutSeconds": 1}
    row = judge(serving(livenessProbe=probe))["Pod shop/a"]
    assert (row.status, row.probe_wait) == (READY, 84)
    settling = Settling(lambda _: ())
    settling.observe({"app": row, "broken": Verdict(WAITING)}, 0)
    settling.expect_only_checks()
    assert not settling.is_settled(50) and settling.result(())["app"].status is UNTESTABLE
    settling.observe({"app": Verdict(READY), "broken": Verdict(WAITING)}, 84)
    assert settling.is_settled(84) and settling.result(())["app"].status is READY


def test_a_liveness_probe_gets_another_chance_after_each_step() -> None:
    probe = {"initialDelaySeconds": 60, "periodSeconds": 10, "failureThreshold": 3, "timeoutSeconds": 1}
    old = serving(livenessProbe=probe)
    old["status"]["containerStatuses"][0]["state"] = {"running": {"startedAt": ago(500)}}
    assert judge(old)["Pod shop/a"].probe_wait == 0
    state = STATE._replace(changed_at=NOW.timestamp() - 4)
    assert Snapshot(state, [old], NOW).verdicts()["Pod shop/a"].probe_wait == 30


@pytest.mark.parametrize(("restarts", "status"), [(1, UNTESTABLE), (2, FAILED)])
def test_one_restart_after_a_run_longer_than_the_timeout_is_no_failure(restarts: int, status: Status) -> None:
    settling = Settling(lambda _: ())
    settling.observe(judge(pod(RUNNING, lastState=LATE_CRASH, restartCount=restarts)), 0)
    assert settling.result(())["Pod shop/a"].status is status


@pytest.mark.parametrize(
    ("selector", "replicas", "node", "owners", "is_strict"),
    [
        ({"matchLabels": {"app": "a"}}, 2, "db", [], True),
        ({"matchExpressions": [{"key": "app", "operator": "In", "values": ["a"]}]}, 2, "db", [], True),
        ({"matchExpressions": [{"key": "app", "operator": "DoesNotExist"}]}, 2, "db", [], False),
        ({"matchLabels": {"app": "b"}}, 2, "db", [], False),
        ({}, 3, "db", [], False),  # the third pod waits for the second, which has no machine in the lab
        ({}, 2, "gpu", [], False),
        ({}, 2, "db", [{}], False),  # an operator moves its primary if there is a machine for it
    ],
)
def test_a_budget_is_strict_if_all_replicas_do_not_satisfy_it(
    selector: Json, replicas: int, node: str, owners: list[Json], is_strict: bool
) -> None:
    member = serving()
    member["metadata"]["ownerReferences"] = [{"kind": "StatefulSet", "name": "a", "controller": True}]
    status = {"desiredHealthy": 2, "expectedPods": 2}
    budget = item("PodDisruptionBudget", "a", {"ownerReferences": owners}, spec={"selector": selector}, status=status)
    snapshot = Snapshot(STATE, [budget, member, item("StatefulSet", spec={"replicas": replicas})], NOW)
    assert snapshot.strict_budgets([node]) == ["PodDisruptionBudget shop/a"] * is_strict


def test_the_controllers_records_are_understood() -> None:
    def release(outcome: managed_releases.Outcome, *objects: Json) -> tuple[Status, str]:
        api = Mock(**{"call.return_value": {"metadata": {"resourceVersion": "1"}}})
        managed_releases.put(api, managed_releases.ManagedReleases(releases={"shop/shop": outcome}))
        return judge(api.call.call_args.args[2], *objects)["Helm release shop/shop"][:2]

    assert [row.status for row in judge().values()] == [WAITING, WAITING]
    assert release(managed_releases.Outcome("digest")) == (READY, "installed")
    assert release(managed_releases.Outcome(error="refused")) == (FAILED, "refused")
    assert release(managed_releases.Outcome(), item("Job"), FAILED_ATTEMPT) == (WAITING, "Helm is running")
    hook = item("Job", metadata={"annotations": {"helm.sh/hook": "pre-install"}})
    assert release(managed_releases.Outcome(), hook, FAILED_ATTEMPT) == (
        FAILED,
        "the hook Job shop/a does not complete",
    )
    inventory = Mock(document=b"{}", generation=1)
    record = inventory_configmap.InventoryRecord(inventory, refused={"Issuer a": "denied"}, deployed=inventory)
    rows = judge(inventory_configmap.config_map(record))
    assert rows["Issuer a"].status is FAILED and "Kubernetes objects" not in rows


def end_of(rows_at: Callable[[int], dict[str, Verdict]]) -> int | None:
    settling = Settling(lambda _: ())
    for second in range(600):
        settling.observe(rows_at(second), second)
        if settling.is_settled(second):
            return second
    return None


def ready_at(second: int, now: int, before: Status = WAITING) -> Verdict:
    return Verdict(READY if now >= second else before)


def test_a_controller_gets_time_to_start_its_pods() -> None:
    assert end_of(lambda now: {"operator": Verdict(READY)} | ({"db": ready_at(200, now)} if now > 10 else {})) == 215


def test_a_crash_is_retried_after_a_slow_dependency_has_started() -> None:
    """The kubelet restarts the container after 10, 30, 70 and 150 seconds."""
    assert end_of(lambda now: {"db": ready_at(71, now), "app": ready_at(155, now, FAILED)}) == 170


def test_a_final_failure_gets_no_retry() -> None:
    assert end_of(lambda now: {"db": ready_at(100, now), "Service": Verdict(FAILED, is_final=True)}) == 115


def test_a_crash_loop_is_no_progress() -> None:
    assert end_of(lambda now: {"app": Verdict(WAITING if now % 7 == 6 else FAILED)}) == 30


def test_only_a_missing_image_ends_the_wait_for_others() -> None:
    assert end_of(lambda _: {"network": Verdict(FAILED, missing_images=["cni"]), "app": Verdict(WAITING)}) == 90
    assert end_of(lambda _: {"other": Verdict(FAILED), "app": Verdict(WAITING)}) is None


def test_deleted_failures_are_kept_and_waiting_rows_fail() -> None:
    logs = {"path": ["no route to host"]}
    settling = Settling(lambda path: logs.pop(path, []))
    settling.observe({"Job gone": Verdict(FAILED, log_path="path"), **judge(pod(PULLING, "other:1"))}, 0)
    settling.observe(judge(event("Job", "BackoffLimitExceeded")), 1)
    result = settling.result(())
    assert result["Job gone"].log == ["no route to host"] and result["Pod shop/a"].missing_images
    assert {row.status for row in result.values()} == {FAILED}
    assert judge(event("Job", "BackoffLimitExceeded"), event("Job", "Completed"))["Job gone"].status is READY


def test_a_sidecar_is_found_for_a_pod_that_is_older_than_its_injector() -> None:
    snapshot = Snapshot(STATE, [pod(RUNNING)], NOW)
    settling = Settling(lambda _: ())
    settling.observe(snapshot.verdicts(), 0)
    assert settling.result(snapshot.injections(lambda same: same))["Pod shop/a"].status is READY
    row = settling.result(snapshot.injections(lambda _: pod(RUNNING, "istio/proxyv2:1")))["Pod shop/a"]
    assert (row.status, row.missing_images) == (FAILED, ["docker.io/istio/proxyv2:1"])
