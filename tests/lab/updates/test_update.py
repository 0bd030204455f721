"""Update clusters from one bundle, while things go wrong. test_lifecycle.py has the ordinary and the failing update."""

import re
import shutil
import time
from pathlib import Path

from nodebake.builder.model.resources import resource
from nodebake.protocol import paths
from tests.lab.harness import checks, workload
from tests.lab.harness.checks import get, items
from tests.lab.harness.lab import Lab
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import (
    BOOT,
    Baker,
    Debian12,
    Debian13,
    Debian14,
    install,
    power_on,
    report,
    run_steps,
    stored_writes,
    switched_on,
    wait_console,
    wait_healthy,
    writing,
)
from tests.lab.harness.updates import (
    BUNDLE,
    WHOLE,
    assert_refused,
    build,
    built_releases,
    carry,
    change_payloads,
    damaged_copy,
    insert,
    invocations,
    progress,
    releases,
    restarted_since,
    wait_message,
)
from tests.support.builder.doit_runs import last_bundle, size_with_blobs

WORKERS = ("worker-1", "worker-2")
NETWORK = """\
[Match]
Name=nic* e*

[Network]
Address=192.168.10.11/24
LinkLocalAddressing=no

[Route]
Destination=10.96.0.0/16
Gateway=192.168.10.1
"""


def run_image(lab: Lab, image: str, *nodes: str) -> None:
    for node in nodes:
        spec = workload.pod("true", nodeName=node, restartPolicy="Never")
        spec["containers"][0]["image"] = image
        checks.apply(lab, resource("v1", "Pod", node, spec=spec))
    for node in nodes:
        checks.wait_phase(lab, node, "Succeeded", 120)
    lab.kubectl("delete", "pods", *nodes)


def test_a_single_machine_is_installed_without_cloud_init_updated_and_rolled_back(bake: Baker) -> None:
    with switched_on(bake, "single", Debian13) as lab:
        run_steps(Operator(lab, bake.project), install_without_cloud_init, change_a_setting, update_and_roll_back)


def install_without_cloud_init(operator: Operator) -> None:
    lab = operator.lab
    machine = lab.machine("only")
    machine.eject("cidata")
    machine.write("/etc/cloud/cloud-init.disabled", "")
    machine.write("/etc/systemd/network/10-by-hand.network", NETWORK)
    machine.power_on()
    machine.wait(lambda: "192.168.10.11/" in machine.run("ip -o -4 address").stdout, 60, "the machine has its address")
    machine.run("mkdir -p /root/media")
    media = Path(f"/proc/{machine.pid}/root/root/media")
    shutil.copyfile(lab.build / "nodes" / "only.tar", media / "node.tar")
    shutil.copyfile(operator.project.root / "overlays/common/opt/nodebake/first-boot", media / "first-boot")
    output = operator.follow("install-without-cloud-init", machine.name, {1: None, 2: None}, DIR="/root/media")
    assert "removed /root/media/node.tar" in output and not (media / "node.tar").exists()
    checks.wait_ready(lab, BOOT)


def change_a_setting(operator: Operator) -> None:
    """The first bundle has no payload. The update and its rollback restart only the kubelet, as the plan says."""
    lab = operator.lab
    machine = lab.machine("only")
    daemons = invocations(lab)
    bundle = build(lab, operator.project, "kubelet: {maxPods: 80}")
    assert size_with_blobs(bundle) < 2e6

    output = machine.run(f"nodebake update {carry(machine, bundle)} --yes", timeout=WHOLE).stdout
    assert re.search("restarts kubelet$", output, re.MULTILINE), output
    checks.wait_max_pods(lab, machine.name, 80)

    machine.run("nodebake update rollback --yes", timeout=WHOLE)
    checks.wait_max_pods(lab, machine.name, lab.cluster.max_pods)
    assert restarted_since(lab, daemons) == {(machine.name, "kubelet")}


def update_and_roll_back(operator: Operator) -> None:
    lab = operator.lab
    machine = lab.machine("only")
    before = releases(lab)
    workload.archive(operator.project.clusters / "new.tar", "lab.local/new:1")
    bundle = carry(machine, build(lab, operator.project, "kubelet: {maxPods: 90}", "images: [busybox.tar, new.tar]"))
    mounted = insert(machine, last_bundle(lab.build), lab.folder / "updates.iso")
    assert "The checks have passed" in machine.run(f"nodebake update {mounted} --dry-run", timeout=BOOT).stdout
    assert releases(lab) == before

    machine.run(f"nodebake update {bundle} --yes", timeout=WHOLE)
    assert releases(lab) == built_releases(lab) != before
    checks.wait_max_pods(lab, machine.name, 90)
    run_image(lab, "lab.local/new:1", machine.name)

    machine.run("nodebake update rollback --yes", timeout=WHOLE)
    assert releases(lab) == before


def test_five_machines_with_thin_media_survive_failures_before_and_during_an_update(bake: Baker) -> None:
    with switched_on(bake, "served", other_kinds={"control-2": Debian14, "worker-1": Debian12}) as lab:
        run_steps(
            Operator(lab, bake.project),
            start_without_one_control_plane,
            add_an_image_and_lose_its_control_plane,
            refuse_wrong_bundles_and_a_full_disk,
            update_with_a_pause_and_power_cuts,
            lose_the_majority_of_etcd,
        )


def start_without_one_control_plane(operator: Operator) -> None:
    """Only control-2 gets the payloads. It serves the others."""
    lab = operator.lab
    lab.machine("control-2").insert(lab.payload_volume)
    power_on(lab, *WORKERS, "control-1", "control-2")
    wait_console(lab.machine("control-1"), "control-3 does not answer")
    operator.follow("bootstrap-with-a-missing-machine", by_hand=dict.fromkeys((1, 2, 4)), NAME="control-3")
    checks.wait_ready(lab, BOOT, {"control-1"})
    install(lab, "control-3")
    checks.wait_installed(lab, BOOT)


def add_an_image_and_lose_its_control_plane(operator: Operator) -> None:
    """The image must start on all workers, and a client on a worker must continue with another API server."""
    lab = operator.lab
    plane = lab.machine("control-1")
    image = "ghcr.io/team/app:1"
    operator.follow("add-container-images", FILE=carry(plane, workload.archive(lab.folder / "app.tar", image)))
    with writing(lab, "worker-1") as load:
        time.sleep(2)
        plane.crash()
        crashed = time.time()
        run_image(lab, image, *WORKERS)
        time.sleep(max(0.0, crashed + 20 - time.time()))
    report(f"{len(load.acknowledged)} writes acknowledged, {len(load.failed)} failed, longest gap {load.longest:.1f} s")
    assert load.acknowledged <= stored_writes(lab), "an acknowledged write is gone"
    assert load.moments[-1] > crashed + 1 and len(load.failed) <= 20, load.failed
    plane.power_on()
    for machine in lab.machines.values():
        wait_healthy(machine)


def refuse_wrong_bundles_and_a_full_disk(operator: Operator) -> None:
    lab = operator.lab
    plane = lab.machine("control-1")
    worker = lab.machine("worker-2")
    before = releases(lab)
    change_payloads(operator.project)
    bundle = build(lab, operator.project, "kubelet: {maxPods: 90}")
    assert_refused(plane, carry(plane, damaged_copy(bundle, lab.folder)), "cannot accept")
    assert_refused(plane, carry(plane, lab.build / "nodes/worker-1.tar"), "its kind is machine, not update")
    assert progress(worker) == {"state": "none"}
    worker.run(f"mount -t tmpfs -o size=20m,mode=700 full {paths.BLOBS}")
    assert_refused(plane, f"{carry(plane, bundle)} --yes", "not enough disk space")
    worker.run(f"umount {paths.BLOBS}")
    assert releases(lab) == before


def update_with_a_pause_and_power_cuts(operator: Operator) -> None:
    """Cut the power of a machine that is replacing its files, and of the rollout's leader. One worker is off."""
    lab = operator.lab
    first, second, third, worker = map(lab.machine, ("control-1", "control-2", "control-3", "worker-1"))
    lab.machine("worker-2").crash()
    before = releases(lab)
    second_bundle = carry(third, last_bundle(lab.build))
    first.start("nodebake", "update", BUNDLE, "--yes", "--canary=20")
    wait_message(worker, "activating the update on control-1")
    assert_refused(third, second_bundle, "is running")
    third.run("nodebake update pause")
    lab.wait(lambda: not progress(worker)["running"], BOOT, "control-1 has finished")
    assert progress(worker)["state"] == "paused"
    assert [name for name, release in releases(lab).items() if release != before[name]] == ["control-1"]

    third.run("nodebake update resume")
    second.wait(lambda: second.run(f"test -e {paths.PENDING_ARTIFACT}"), BOOT, "it has begun to replace its files")
    second.crash()
    second.power_on()

    leader = lab.machine(wait_message(worker, "activating the update on worker-1")["leader"])
    leader.crash()
    lab.wait(lambda: progress(worker)["leader"] != leader.name, BOOT, "another control plane leads the rollout")
    leader.power_on()
    wait_message(worker, "finished")
    lab.wait(lambda: progress(worker)["machines"] == {"done": 4, "offline": 1}, BOOT, "only worker-2 is left")

    lab.machine("worker-2").power_on()
    lab.wait(lambda: progress(worker)["machines"] == {"done": 5}, 2 * BOOT, "worker-2 has followed")
    assert releases(lab) == built_releases(lab)
    lab.wait(lambda: is_annotated_as_done(lab, "worker-2"), 60, "the Node has the result")
    events = items(lab, "events", "-n=kube-system")
    assert any(event["message"].startswith("activating the update on") for event in events)


def is_annotated_as_done(lab: Lab, name: str) -> bool:
    annotations = get(lab, "node", name)["metadata"]["annotations"]
    return bool(annotations.get("nodebake.local/update", "").startswith("done: "))


def lose_the_majority_of_etcd(operator: Operator) -> None:
    """The cluster must refuse an update, but its Services must answer."""
    lab = operator.lab
    checks.apply(lab, *workload.web())
    checks.wait_pods(lab, "app=web", len(WORKERS))
    url = f"http://{get(lab, 'service', 'web')['spec']['clusterIP']}/"
    checks.wait_machine_reaches(lab, "worker-1", url, list(WORKERS))
    for name in ("control-1", "control-2"):
        lab.machine(name).crash()
    assert_refused(lab.machine("control-3"), f"{BUNDLE} --yes", "no majority")
    assert checks.fetch_from_machine(lab, "worker-1", url) in WORKERS
