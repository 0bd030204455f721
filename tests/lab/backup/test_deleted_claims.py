"""The data of deleted claims comes back without a backup target, with the real provisioner."""

import json
import re

from tests.lab.harness import checks, workload
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import Baker, install, run_steps, switched_on

SHOP = "kubectl -n shop"
FILL = "busybox head -c 30000000 /dev/urandom >/data/file; busybox sha256sum /data/file"
SUM = "busybox sha256sum /data/file"


def test_deleted_claims_are_set_aside_restored_and_freed(bake: Baker) -> None:
    with switched_on(bake, "deleted") as lab:
        install(lab)
        operator = Operator(lab, bake.project, has_plugin=True)
        run_steps(operator, scale_down, delete_the_namespace, keep_the_claim, end_a_pod_with_scratch_space, free)


def deploy(operator: Operator, node: str, replicas: int) -> None:
    labels = {"app": "db"}
    pod = workload.pod(
        "exec busybox sleep 100000",
        mounts=[{"name": "data", "mountPath": "/data"}],
        nodeSelector={"kubernetes.io/hostname": node},
    )
    spec = {
        "replicas": replicas,
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod},
        "volumeClaimTemplates": workload.claim(None),
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
    }
    metadata = {"name": "db", "namespace": "shop"}
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}
    checks.apply(
        operator.lab, namespace, {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": spec}
    )


def in_pod(operator: Operator, pod: str, script: str) -> str:
    operator.run(f"{SHOP} wait --for=create pod/{pod}; {SHOP} wait --for=condition=Ready --timeout=150s pod/{pod}")
    return operator.run(f"{SHOP} exec {pod} -- sh -c '{script}'")


def set_aside(operator: Operator) -> dict[str, list[str]]:
    """Return a machine's name -> the kinds of its measured entries, as the cluster's status shows them."""
    status = json.loads(operator.lab.machine("control-1").run("nodebake status --cluster --json", check=False).stdout)
    return {
        row["name"]: sorted(entry["name"].partition("-")[0] for entry in row["set_aside"]["entries"] if entry["size"])
        for row in status["machines"]
    }


def scale_down(operator: Operator) -> None:
    deploy(operator, "worker-1", 2)
    written = in_pod(operator, "db-1", FILL)
    operator.run(f"{SHOP} scale statefulset/db --replicas=1; {SHOP} wait --for=delete --timeout=90s pvc/data-db-1")
    output = operator.run("kubectl nodebake restore shop/data-db-1 --yes")  # at once, so it may have to wait
    assert "new data: deleted-" in output, output
    operator.run(f"{SHOP} scale statefulset/db --replicas=2")
    assert in_pod(operator, "db-1", SUM) == written


def delete_the_namespace(operator: Operator) -> None:
    """One claim returns before its namespace does. The other has been created again, on another node."""
    lab = operator.lab
    written = {pod: in_pod(operator, pod, FILL) for pod in ("db-0", "db-1")}
    operator.run("kubectl delete namespace shop")
    lab.wait(lambda: set_aside(operator)["worker-1"] == ["deleted"] * 2, 90, "status shows both claims")
    for name, command in {"control-1": "nodebake status --cluster", "worker-1": "nodebake status"}.items():
        status = lab.machine(name).run(command, check=False).stdout
        assert re.search(r"6\d MB in 2 directories", status), status
    assert "no node reports" in operator.run("! kubectl nodebake restore default/data-db-1 --yes")

    assert "namespace: a new one" in operator.run("kubectl nodebake restore shop/data-db-1 --yes")
    assert lab.machine("worker-1").run("sha256sum /srv/volumes/claims/*/file").stdout[:64] == written["db-1"][:64]

    deploy(operator, "control-1", 1)
    in_pod(operator, "db-0", "echo initial >/data/file")
    operator.run("kubectl nodebake restore shop/data-db-0 --yes")
    assert in_pod(operator, "db-0", SUM) == written["db-0"]


def keep_the_claim(operator: Operator) -> None:
    """A restore keeps a claim that scaling down would delete, and leaves the StatefulSet as it was."""
    state = f"{SHOP} get pvc/data-db-0 statefulset/db -o jsonpath='{{..uid}} {{..whenScaled}}'"
    before = operator.run(state)
    [replaced] = re.findall(r"replaced-[\w-]+", operator.run("kubectl nodebake free --node control-1 --dry-run"))
    operator.run(f"kubectl nodebake restore shop/data-db-0 --copy {replaced} --yes")
    assert in_pod(operator, "db-0", "busybox cat /data/file") == "initial\n"
    assert operator.run(state) == before


def end_a_pod_with_scratch_space(operator: Operator) -> None:
    lab = operator.lab
    pod = workload.pod_with_claim("scratch", "echo x >/data/file; busybox sleep 3")
    template = {"spec": workload.claim(None)[0]["spec"]}
    pod["spec"]["volumes"] = [{"name": "data", "ephemeral": {"volumeClaimTemplate": template}}]
    pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": "worker-1"}
    checks.apply(lab, pod)
    checks.wait_phase(lab, "scratch", "Succeeded", 120)
    lab.kubectl("delete", "pod/scratch")
    lab.wait(lambda: "scratch" not in lab.kubectl("get", "pv").stdout, 90, "the volume is deleted")
    assert "scratch" not in lab.machine("worker-1").run("find /srv/volumes/claims").stdout


def free(operator: Operator) -> None:
    lab = operator.lab
    assert set_aside(operator) == {"control-1": ["replaced"], "worker-1": ["deleted"]}
    assert "not confirmed" in operator.run("! echo n | kubectl nodebake free --node worker-1")
    for name in ("worker-1", "control-1"):
        operator.run(f"echo y | kubectl nodebake free --node {name}")
        assert not lab.machine(name).run("find /srv/volumes/claims/.nodebake -mindepth 2").stdout
    lab.wait(lambda: not any(set_aside(operator).values()), 60, "status shows no set-aside data")
    assert in_pod(operator, "db-0", "busybox cat /data/file") == "initial\n"
