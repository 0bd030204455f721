"""Update clusters from one file, while things go wrong. The tests of the six machines depend on their order."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from recipes.lab.lab import Lab
from recipes.render.resources import resource
from tests.conftest import Project
from tests.lab import checks, workload
from tests.lab.checks import get, items
from tests.lab.operators import Operator
from tests.lab.scenario import BOOT, Baker, power_on, report_times, switched_on
from tests.lab.test_apply import damaged_copy, wait_max_pods
from tests.lab.updates import WHOLE, assert_refused, build, built_releases, carry, progress, releases, wait_message

pytestmark = pytest.mark.long


def run_image(lab: Lab, image: str, *nodes: str) -> None:
    for node in nodes:
        spec = workload.pod("true", nodeName=node, restartPolicy="Never")
        spec["containers"][0]["image"] = image
        checks.apply(lab, resource("v1", "Pod", node, spec=spec))
    for node in nodes:
        checks.wait_phase(lab, node, "Succeeded", 120)
    lab.kubectl("delete", "pods", *nodes)


def test_each_role_is_updated_and_goes_back(bake: Baker, lab_project: Project) -> None:
    with switched_on(bake, "roles") as lab:
        checks.wait_ready(lab, BOOT, None, power_on(lab))
        checks.wait_installed(lab, BOOT)
        plane = lab.machine("control-1")
        before = releases(lab)
        original = lab.cluster.file.read_text()
        workload.archive(lab_project.clusters / "new.tar", "lab.local/new:1")
        page = lab_project.root / "recipes/docs/runbook/README.md"  # it is in every payload
        page.write_text(page.read_text() + "\n")
        file = carry(plane, build(lab, lab_project, "maxPods: 90", "images: [busybox.tar, new.tar]"))
        lab.cluster.file.write_text(original)
        shutil.rmtree(lab.build / "seeds")  # other tests bake this cluster again
        assert "etcd-1, balancer-1, control-1" in plane.run(f"nodebake update {file} --dry-run", timeout=BOOT).stdout
        assert releases(lab) == before
        run_image(lab, "lab.local/new:1", "worker-1")
        output = plane.run(f"nodebake update {file} --yes", timeout=WHOLE).stdout
        assert re.findall(r"^activating the update on (\S+)", output, re.MULTILINE)[-1] == "worker-1", output
        assert releases(lab) == built_releases(lab) and not set(before.values()) & set(releases(lab).values())
        wait_max_pods(lab, "worker-1", 90)
        plane.run("nodebake update rollback")
        wait_message(lab.machine("balancer-1"), "finished rolling back")
        assert releases(lab) == before


@pytest.fixture(scope="module")
def lab(bake: Baker) -> Iterator[Lab]:
    """Six machines with thin media. Only one of them gets the payloads."""
    with switched_on(bake, "served") as lab:
        lab.machine("control-2").insert(lab.payload_volume)
        clock = checks.wait_ready(lab, 2 * BOOT, None, power_on(lab))
        checks.wait_installed(lab, BOOT)
        report_times(clock)
        yield lab


def test_an_added_image_starts_on_every_worker_after_its_control_plane_is_lost(
    lab: Lab, lab_project: Project, tmp_path: Path
) -> None:
    plane = lab.machine("control-1")
    image = "ghcr.io/team/app:1"
    archive = carry(plane, workload.archive(tmp_path / "app.tar", image))
    Operator(lab, lab_project).follow("add-container-images", FILE=archive)
    plane.crash()
    run_image(lab, image, "worker-1", "worker-2", "worker-3")
    plane = lab.reinstall("control-1")  # its payload comes from the others too
    plane.power_on()
    checks.wait_machine_installed(plane, BOOT)
    plane.wait(lambda: image in plane.run("nodebake images").stdout, 60, "the new disk has the image")


def test_wrong_files_and_a_full_disk_change_nothing(lab: Lab, lab_project: Project, tmp_path: Path) -> None:
    plane = lab.machine("control-1")
    worker = lab.machine("worker-2")
    before = releases(lab)
    iso = build(lab, lab_project, "maxPods: 90")
    assert_refused(plane, carry(plane, damaged_copy(iso, tmp_path)), "incomplete or damaged")
    assert_refused(plane, carry(plane, lab.build / "seeds/worker-1.iso"), "not an update bundle")
    assert progress(worker) == {"state": "none"}
    worker.run("mount -t tmpfs -o size=20m,mode=700 full /var/lib/nodebake/update")
    assert_refused(
        plane,
        f"{carry(plane, iso)} --yes",
        "worker-2 has refused the bundle: cannot prepare the update: not enough disk space",
    )
    worker.run("umount /var/lib/nodebake/update")
    plane.run("rm /root/damaged.tar; cp /root/update.iso /root/first.iso")
    assert releases(lab) == before


def test_an_update_survives_its_leader_a_power_cut_and_a_second_file(lab: Lab) -> None:
    first, second, third, worker = map(lab.machine, ("control-1", "control-2", "control-3", "worker-1"))
    lab.machine("worker-3").crash()
    before = releases(lab)
    first.start("nodebake", "update", "/root/update.iso", "--yes")
    wait_message(worker, "activating the update on control-1")
    assert_refused(third, carry(third, lab.build / "update.tar"), "is running")
    third.run("nodebake update pause")
    lab.wait(lambda: progress(worker)["state"] == "halted", BOOT, "control-1 has finished")
    assert [name for name, release in releases(lab).items() if release != before[name]] == ["control-1"]
    third.run("nodebake update resume")
    second.wait(lambda: second.run("test -e /var/lib/nodebake/next"), BOOT, "it has begun to replace its files")
    second.crash()
    second.power_on()
    leader = lab.machine(wait_message(worker, "activating the update on worker-1")["leader"])
    leader.crash()
    assert wait_message(worker, f"waiting for {leader.name}: the machine is offline")["leader"] != leader.name
    leader.power_on()
    assert wait_message(worker, "finished")["machines"] == {"done": 5, "offline": 1}
    lab.machine("worker-3").power_on()
    lab.wait(lambda: progress(worker)["machines"] == {"done": 6}, 2 * BOOT, "worker-3 has followed")
    assert releases(lab) == built_releases(lab)
    assert get(lab, "node/worker-2")["metadata"]["annotations"]["nodebake.local/update"].startswith("done: ")
    assert "activating the update on worker-2" in [event["message"] for event in items(lab, "events", "-n=kube-system")]


def test_a_kubelet_that_cannot_start_stops_the_update_at_the_first_worker(lab: Lab, lab_project: Project) -> None:
    broken = lab_project.root / "overlays/load-balancer/etc/kubernetes/kubelet.conf.d/50-broken.conf"  # only on workers
    broken.parent.mkdir(parents=True)
    broken.write_text("apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nmaxPods: many\n")
    plane = lab.machine("control-1")
    before = releases(lab)
    containers = checks.containers(lab)
    file = carry(plane, build(lab, lab_project))
    broken.unlink()
    done = plane.run(f"nodebake update {file} --yes --timeout=60", check=False, timeout=WHOLE)
    assert done.returncode == 1 and re.search(
        "halted at worker-1: .*kubelet.* The machine was rolled back", done.stdout
    ), done
    assert re.findall(r"^activating the update on (\S+)", done.stdout, re.MULTILINE) == ["worker-1"]
    assert releases(lab) == before and checks.containers(lab) == containers
    lab.machine("worker-1").run("nodebake status")
    assert_refused(plane, "/root/first.iso", "older")


def test_a_cluster_without_a_majority_refuses_an_update(lab: Lab) -> None:
    for name in ("control-1", "control-2"):
        lab.machine(name).crash()
    assert_refused(lab.machine("control-3"), "/root/update.iso --yes", "no majority")
