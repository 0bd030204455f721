"""Repair an updated cluster with the media at its site: old ISOs, an update bundle and a backup."""

import re
import shutil
import time

from nodebake.protocol import paths
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_console, wait_healthy
from tests.lab.harness.updates import WHOLE, build, built_releases, carry, change_payloads, releases
from tests.lab.harness.virtual import USER, access
from tests.lab.install import admission
from tests.support.builder.doit_runs import last_bundle

PLANE = "control-1"
WORKER = "worker-1"
LEAVER = "mallory"


def test_a_site_is_repaired_without_the_build_host(bake: Baker) -> None:
    second_account = access().splitlines()[-1].replace(f"name: {USER}", f"name: {LEAVER}")
    bake.write("worker", access() + second_account)
    bake.run("worker")
    with switched_on(bake, "worker") as lab:
        run_steps(
            Operator(lab, bake.project),
            install_and_update,
            back_up,
            recover_before_applying_the_bundle,
            restore_the_site,
            replace_the_worker,
            try_the_rekeyed_iso,
        )
        checks.check_nothing_was_sent_outside(lab)


def install_and_update(operator: Operator) -> None:
    """Keep the old ISOs. Then rekey the worker, remove an account, and change the payloads and a setting."""
    lab = operator.lab
    shutil.copyfile(lab.build / f"seeds/{PLANE}.iso", lab.folder / "plane.iso")
    shutil.copyfile(lab.build / f"seeds/{WORKER}.iso", lab.folder / "rekeyed.iso")
    install(lab)
    assert has_root(lab.machine(WORKER))
    operator.project.doit("rekey", WORKER, f"cluster={lab.cluster.file}")
    admission.build_expired_iso(operator, WORKER).rename(lab.folder / "worker.iso")
    change_payloads(operator.project)
    plane = lab.machine(PLANE)
    bundle = carry(plane, build(lab, operator.project, access(), "kubelet: {maxPods: 90}"))
    plane.run(f"nodebake update {bundle} --yes --canary=10", timeout=WHOLE)


def back_up(operator: Operator) -> None:
    lab = operator.lab
    lab.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    [backup] = set(re.findall(r"/\S+\.age", lab.machine(PLANE).run("nodebake backup", timeout=BOOT).stdout))
    shutil.copyfile(f"/proc/{lab.machine(PLANE).pid}/root{backup}", lab.folder / "backup.age")


def recover_before_applying_the_bundle(operator: Operator) -> None:
    plane, bundle, backup = replace_the_control_plane(operator.lab)
    plane.run("nodebake", "recover", backup, "--yes", timeout=BOOT)
    wait_console(plane, "sudo nodebake apply BUNDLE")
    plane.run("nodebake", "apply", bundle, timeout=BOOT)
    assert_is_current(operator.lab, plane)


def restore_the_site(operator: Operator) -> None:
    lab = operator.lab
    plane, bundle, backup = replace_the_control_plane(lab)
    plane.run("nodebake", "apply", bundle, timeout=BOOT)
    operator.follow("restore-etcd-from-a-backup", PLANE, dict.fromkeys((1, 2, 4, 5)), FILE=backup)
    wait_healthy(plane)
    plane.run(f"nodebake update {bundle} --yes --canary=10", timeout=WHOLE)
    assert_is_current(lab, plane)
    assert checks.get(lab, "secret/kept")["data"] == {"key": "dmFsdWU="}
    checks.wait_ready(lab, BOOT)


def replace_the_worker(operator: Operator) -> None:
    """The restored control plane serves the update. The worker must be current when its Node first appears."""
    lab = operator.lab
    lab.machine(PLANE).run("nodebake update abort")  # otherwise the finished rollout could update the worker
    admission.replace_worker(operator, WORKER, lab.folder / "worker.iso")
    node = lab.wait(lambda: checks.get(lab, "node", WORKER), BOOT, "the worker has joined")
    assert node["status"]["capacity"]["pods"] == "90" and not has_root(lab.machine(WORKER))
    assert_is_current(lab, lab.machine(WORKER))
    checks.wait_ready(lab, BOOT)


def try_the_rekeyed_iso(operator: Operator) -> None:
    """An admission does not help an ISO whose token was replaced."""
    lab = operator.lab
    worker = reinstall(lab, WORKER, "rekeyed.iso")
    admission.wait_until_silent(lab, WORKER)
    lab.machine(PLANE).run("nodebake", "admit", WORKER)
    wait_console(worker, "needs a newer ISO: the cluster has replaced this machine's token")
    time.sleep(10)  # the worker presents its token every five seconds
    worker.run("test", "-e", paths.TOKEN_REJECTED, "-a", "!", "-e", paths.KUBELET_CERTIFICATE)


def reinstall(lab: Lab, name: str, iso: str) -> Machine:
    lab.machine(name).crash()
    machine = lab.reinstall(name)
    machine.insert(lab.folder / iso)
    machine.power_on()
    return machine


def replace_the_control_plane(lab: Lab) -> tuple[Machine, str, str]:
    """Install an empty disk from the first ISO. Return the machine, and the paths of bundle and backup there."""
    plane = reinstall(lab, PLANE, "plane.iso")
    wait_console(plane, "no member has data")
    return plane, carry(plane, last_bundle(lab.build)), carry(plane, lab.folder / "backup.age")


def assert_is_current(lab: Lab, machine: Machine) -> None:
    wait_healthy(machine)
    assert releases(lab) == built_releases(lab)
    assert not has_root(machine)


def has_root(machine: Machine) -> bool:
    return LEAVER in machine.run("cat /etc/sudoers.d/* | grep -v '^#'").stdout
