"""Test that a worker which is removed while it runs loses its access, and returns with its data."""

import yaml

from nodebake.agent.controller.nodes.node_labels import REMOVED_TAINT
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.checks import get
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, switched_on, wait_healthy


def update(lab: Lab, bake: Baker) -> str:
    """Build and install an update, and return the output with its plan."""
    control = lab.machine("control")
    bundle = updates.carry(control, updates.build(lab, bake.project))
    return control.run(f"nodebake update {bundle} --yes --canary=1", timeout=BOOT).stdout


def run_on_worker(lab: Lab, name: str, command: str) -> str:
    """Run a pod with the claim, and return its output."""
    pod = workload.pod_with_claim(name, command)
    pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": "worker"}
    checks.apply(lab, pod)
    checks.wait_phase(lab, name, "Succeeded", BOOT)
    return lab.kubectl("logs", name).stdout


def test_a_removed_worker_is_refused_and_returns_with_its_volume(bake: Baker) -> None:
    with switched_on(bake, "removal") as lab:
        install(lab)
        worker = lab.machine("worker")
        checks.apply(lab, *workload.claim(None))
        run_on_worker(lab, "writer", "echo kept >/data/file")

        file = lab.cluster.file
        with_worker = file.read_text()
        content = yaml.safe_load(with_worker)
        file.write_text(yaml.safe_dump(content | {"nodes": content["nodes"][:1]}))
        plan = update(lab, bake)
        assert "gives them no pods: worker\n" in plan and "can reach it: default/data\n" in plan, plan
        assert REMOVED_TAINT in get(lab, "node/worker")["spec"]["taints"]
        assert "answers 500" in worker.run("nodebake status", check=False).stdout
        lab.wait(lambda: checks.ready_nodes(lab) == {"control"}, BOOT, "the worker's kubelet is silent")

        file.write_text(with_worker)
        bake.project.doit("rekey", "worker", f"cluster={file}")
        assert "REMOVED" not in update(lab, bake)
        checks.wait_ready(lab, BOOT)
        assert run_on_worker(lab, "reader", "busybox cat /data/file") == "kept\n"
        inventory = lab.machine("control").read("/etc/nodebake/inventory.json")
        token_id = yaml.safe_load(inventory)["kubelets"][-1]["tokenId"]
        kubeconfig = "/etc/kubernetes/bootstrap-kubelet.conf"
        worker.wait(lambda: token_id in worker.read(kubeconfig), BOOT, "the worker has installed the update")
        wait_healthy(worker)
