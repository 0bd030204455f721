"""Claims are restored, and pods wait for volumes whose data is gone."""

import re

from nodebake.protocol import paths
from nodebake.protocol.machine.data_disks import mount_unit
from tests.lab.harness import checks, workload
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy

MOUNT = "[Mount]\nWhat=tmpfs\nType=tmpfs\nWhere={}\n[Install]\nWantedBy=multi-user.target\n"
CLASSES = {"provisioned": None, "directory": "directory", "disk": "disk"}  # claim -> its StorageClass


def test_claims_are_restored_and_pods_wait_for_lost_data(bake: Baker) -> None:
    for path in ("/mnt/backups", "/srv/disk"):
        (bake.project.clusters / mount_unit(path)).write_text(MOUNT.format(path))
    with switched_on(bake, "volumes") as lab:
        install(lab)
        operator = Operator(lab, bake.project, has_plugin=True)
        run_steps(operator, save, restore_and_return, try_the_copy, inherit_the_volumes, lose_the_worker)


def in_pod(operator: Operator, script: str) -> str:
    checks.wait_pods(operator.lab, "app=files", 1, 150)
    return operator.lab.kubectl("exec", "deployment/files", "--", "sh", "-c", script).stdout


def save(operator: Operator) -> None:
    """New claims get the cluster file's volumes without any confirmation."""
    labels = {"app": "files"}
    pod = workload.pod(
        "exec busybox sleep 100000",
        mounts=[{"name": name, "mountPath": f"/data/{name}"} for name in CLASSES],
        volumes=[{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in CLASSES],
    )
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    deployment = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "files"}, "spec": spec}
    checks.apply(operator.lab, *(workload.claim(kind, name)[0] for name, kind in CLASSES.items()), deployment)
    in_pod(operator, "for volume in /data/*; do echo saved >$volume/file; done")
    wait_healthy(operator.lab.machine("worker-1"))
    operator.run("kubectl nodebake backup volumes")


def restore_and_return(operator: Operator) -> None:
    in_pod(operator, "echo changed >/data/disk/file")
    output = operator.follow("restore-a-volume", "control-1", {3: None}, NAMESPACE="default", CLAIM="disk")
    assert "stops and starts again: Deployment default/files" in output, output
    assert in_pod(operator, "busybox cat /data/disk/file") == "saved\n"

    [undo_command] = re.findall("To get it back: (.*)", output)
    operator.run(f"{undo_command} --yes")
    assert in_pod(operator, "busybox cat /data/disk/file") == "changed\n"


def try_the_copy(operator: Operator) -> None:
    operator.run("kubectl nodebake restore default/directory --as trial --yes")
    checks.apply(operator.lab, workload.pod_with_claim("reader", "busybox cat /data/file", "trial"))
    checks.wait_phase(operator.lab, "reader", "Succeeded")
    assert operator.lab.kubectl("logs", "reader").stdout == "saved\n"
    operator.lab.kubectl("delete", "pod/reader", "pvc/trial")
    operator.run("kubectl nodebake restore default/disk --output copy.tar")
    assert operator.run("tar -xOf copy.tar file") == "changed\n", "the second restore has copied the claim again"


def inherit_the_volumes(operator: Operator) -> None:
    """A container has no disk that survives it, so the worker only forgets its volumes, as a new installation does."""
    worker = operator.lab.machine("worker-1")
    operator.run("kubectl scale deployment/files --replicas=0; kubectl wait --for=delete pods -l app=files")
    of_another_claim = "import os; os.setxattr('/srv/disk', 'trusted.nodebake.bound', b'1')"
    worker.run("python3", "-c", of_another_claim)
    worker.run(f"rm -r {paths.KNOWN_VOLUMES}; systemctl restart kubelet")
    operator.run("kubectl scale deployment/files --replicas=1")
    problems = worker.wait(
        lambda: worker.run("cat", paths.LOST_VOLUMES).stdout, 90, "status names the inherited volume"
    )
    [remedy] = re.findall("use the data as it is: (.*)", problems)
    assert "default/disk" in remedy
    assert not operator.lab.kubectl("get", "pods", "--field-selector=status.phase=Running", "-o=name").stdout

    operator.run(f"{remedy} --yes")
    assert in_pod(operator, "busybox cat /data/disk/file /data/directory/file") == "changed\nsaved\n"


def lose_the_worker(operator: Operator) -> None:
    lab = operator.lab
    plane = lab.machine("control-1")
    lab.machine("worker-1").crash()
    worker = lab.reinstall("worker-1")
    plane.wait(lambda: plane.run("nodebake admit worker-1"), BOOT, "the worker is admitted")
    install(lab, "worker-1")
    worker.wait(lambda: worker.run("test", "-e", paths.KUBELET_SERVING_CERTIFICATE), 60, "kubectl exec can work")
    count = "nodebake status --json | grep -c 'is gone'"
    worker.wait(lambda: int(worker.run(count).stdout) == len(CLASSES), 120, "status names all claims")
    cluster_status = "nodebake status --cluster | grep 'the data of'"
    plane.wait(lambda: plane.run(cluster_status), 120, "the cluster's status names a claim")
    operator.run("! kubectl nodebake backup volumes default/disk")
    assert "local-volume" not in worker.run("cat /proc/self/mountinfo").stdout

    operator.run("kubectl cordon worker-1; kubectl taint node worker-1 repair=true:NoSchedule")
    for arguments in ("default/provisioned", "default/disk", "default/directory --empty"):
        operator.run(f"kubectl nodebake restore {arguments} --yes")
    operator.run("kubectl uncordon worker-1; kubectl taint node worker-1 repair-")
    assert in_pod(operator, "busybox grep '' /data/*/file") == "/data/disk/file:changed\n/data/provisioned/file:saved\n"
    wait_healthy(worker)
    lab.wait(lambda: not checks.items(lab, "jobs", "--all-namespaces"), 60, "all Jobs are deleted")
