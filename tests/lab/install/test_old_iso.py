"""Install a server from an expired ISO, after an update has replaced its operating system and its kubelet.

The control plane is a container.
"""

import shutil
from datetime import date, timedelta
from pathlib import Path

import pytest

from nodebake.builder.lab.host import wait
from nodebake.builder.model.resources import resource
from nodebake.protocol import paths
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, run_steps, switched_on, wait_healthy
from tests.lab.harness.server import FAILURES, START, Server, server
from tests.lab.harness.virtual import USER, access
from tests.lab.install.server_steps import CLUSTER, CONTROL_PLANE, WORKER
from tests.lab.kubernetes.kubernetes_versions import CURRENT, imitate_previous_patch
from tests.support.builder.doit_runs import last_bundle

LEAVER = "mallory"
REFUSALS = (*FAILURES, "Nodebake: cannot", "cannot catch up")


@pytest.mark.vm
def test_a_server_from_an_expired_iso_is_current_before_its_node_appears(bake: Baker, tmp_path: Path) -> None:
    seeds = bake.project.root / "build" / CLUSTER / "seeds"
    old_accounts = access() + access().splitlines()[-1].replace(f"name: {USER}", f"name: {LEAVER}")
    old_version = f"kubernetes: {{version: {imitate_previous_patch(bake.project)}}}"
    expired = f"media: {{installBy: {date.today() - timedelta(days=2)}}}"
    for name, lines, options in ((CONTROL_PLANE, [], []), (WORKER, [expired], ["since=1"])):
        bake.write(CLUSTER, old_accounts, old_version, *lines)
        bake.run(CLUSTER, *options)
        shutil.copyfile(seeds / f"{name}.iso", tmp_path / f"{name}.iso")
    bake.write(CLUSTER, expired, "operatingSystem: {extraPackages: [tree]}")
    bake.run(CLUSTER, "update")
    bake.project.share_choices(CLUSTER)
    with switched_on(bake, CLUSTER, other_kinds={WORKER: Server}) as lab:
        for name, machine in lab.machines.items():
            machine.insert(tmp_path / f"{name}.iso")
        run_steps(lab, install, update_without_the_worker, wait_for_admission, admit, check_the_worker)


def install(lab: Lab) -> None:
    """Stop the worker before its first boot. The control plane's first boot fails at first, which must start sshd."""
    worker = server(lab, WORKER)
    worker.power_on()
    plane = lab.machine(CONTROL_PLANE)
    obstacle = "[Service]\nExecStartPre=/usr/bin/systemctl is-active ssh.service\n"
    plane.write("/etc/systemd/system/nodebake-first-boot.service.d/90-lab.conf", obstacle)
    plane.power_on()
    worker.expect("starting slot a", failures=REFUSALS)
    worker.crash()
    wait_healthy(plane)
    plane.run("systemctl is-active nodebake-rescue-ssh.service")


def update_without_the_worker(lab: Lab) -> None:
    plane = lab.machine(CONTROL_PLANE)
    bundle = updates.carry(plane, last_bundle(lab.build))
    plane.run(f"nodebake update {bundle} --yes --canary=10", timeout=updates.WHOLE)
    plane.run("nodebake update abort")  # otherwise the finished rollout could update the worker
    # The token's Secret has the first build's date. Kubernetes deletes it on that day.
    lab.kubectl("delete", "secrets", "-n=kube-system", f"-l=nodebake.local/machine={WORKER}")
    spec = workload.pod("exec busybox sleep 9999", nodeSelector={"kubernetes.io/hostname": WORKER})
    checks.apply(lab, resource("v1", "Pod", "waiting", labels={"app": "waiting"}, spec=spec))


def wait_for_admission(lab: Lab) -> None:
    """The worker has the old software, but the removed user could never use SSH."""
    worker = server(lab, WORKER)
    worker.power_on()
    worker.expect("waiting for admission", failures=REFUSALS)
    journal = output(lab, "journalctl --output=cat --unit=nodebake-first-boot --unit=ssh")
    assert journal.index(f"locking the account {LEAVER}") < journal.index("Server listening")
    assert LEAVER not in output(lab, "ls /home/*/.ssh/authorized_keys; grep -rv '^#' /etc/sudoers.d")
    assert CURRENT not in output(lab, f"{paths.CURRENT_PAYLOAD}/bin/kubelet --version")
    assert not output(lab, "find /usr/bin -name tree")


def admit(lab: Lab) -> None:
    lab.machine(CONTROL_PLANE).run("nodebake", "admit", WORKER)
    server(lab, WORKER).expect("starting slot b", failures=REFUSALS)
    assert [node["metadata"]["name"] for node in checks.items(lab, "nodes")] == [CONTROL_PLANE]
    node = wait(lambda: checks.get(lab, "node", WORKER), START, "the Node appears", 2)
    assert node["status"]["nodeInfo"]["kubeletVersion"] == CURRENT
    assert node["status"]["nodeInfo"]["bootID"] == output(lab, "cat /proc/sys/kernel/random/boot_id").strip()


def check_the_worker(lab: Lab) -> None:
    checks.wait_pods(lab, "app=waiting", 1, START)
    output(lab, f"test -e {paths.INSTALLED} -a ! -e {paths.NEW_MACHINE} && nodebake status >&2")
    assert "nodebake.slot=b" in output(lab, "cat /proc/cmdline")
    assert output(lab, "find /usr/bin -name tree")
    assert "softdog" not in output(lab, "cat /proc/modules"), "the trial has ended"
    assert updates.releases(lab) == updates.built_releases(lab)
    checks.check_nothing_was_sent_outside(lab)


def output(lab: Lab, command: str) -> str:
    """Repeat a command until it succeeds, and return its output. A busy worker may miss SSH's timeouts."""
    return wait(lambda: lab.machine(WORKER).run(command), BOOT, command, 10).stdout
