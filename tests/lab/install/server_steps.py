"""Steps of the tests with clusters/servers.yaml. The worker is a Server; the control plane may be a container."""

import json
import time

from nodebake.builder.lab.host import wait
from nodebake.protocol import os_image, paths
from nodebake.protocol.updates.rollout import Phase, Rollout, RolloutState
from tests.conftest import Project
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT, power_on, report_times
from tests.lab.harness.server import FAILURES, Server
from tests.lab.install import nfs

CLUSTER = "servers"
CONTROL_PLANE = "control-1"
WORKER = "worker-1"
_STARTED = "The rollout continues"
_POLL_SECONDS = 10  # each command takes processor time from an emulated machine


def servers(lab: Lab) -> list[Server]:
    return [machine for machine in lab.machines.values() if isinstance(machine, Server)]


def install_from_empty_disks(lab: Lab) -> None:
    clock = power_on(lab)
    for text in ("step 1 of 5", "starting slot a", "first-boot"):
        for machine in servers(lab):
            machine.expect(text, BOOT * machine.timeout_factor, (*FAILURES, "Nodebake: cannot"))
        clock.mark(text)
    checks.wait_ready(lab, BOOT, None, clock)
    report_times(clock)


def mount_an_nfs_volume(lab: Lab) -> None:
    """Start a pod that adds its machine's boot ID to a file on an NFS server."""
    spec = workload.pod(
        "busybox cat /proc/sys/kernel/random/boot_id >>/data/boots"
        " && busybox cat /proc/self/attr/current /proc/mounts /data/boots && exec busybox sleep 100000",
        mounts=[{"name": "data", "mountPath": "/data"}],
        volumes=[{"name": "data", "nfs": nfs.serve(lab)}],
    )
    labels = {"app": "nfs"}
    deployment = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}
    checks.apply(lab, {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "nfs"}, "spec": deployment})
    output = _wait_for_pod(lab)
    assert " /data nfs4 rw," in output, output
    assert output.startswith("cri-containerd.apparmor.d (enforce)\n"), output


def check_the_servers(lab: Lab) -> None:
    for machine in servers(lab):
        _output(machine, f"test -e {paths.INSTALLED} && nodebake status >&2")
        assert "Secure boot enabled" in _output(machine, "dmesg")
        failed_units = _output(machine, "systemctl --failed --no-legend --plain")
        assert not failed_units, f"{machine.name}: {failed_units}"
        assert "=infinity" in _output(machine, "systemctl show --property=JobRunningTimeoutUSec dev-ttyS0.device")
        # The firmware has started the ISO every time, and the ISO has passed on to the disk.
        starts = [line for line in machine.console.splitlines() if "BdsDxe: starting" in line]
        assert len(starts) >= 2 and all("CD-ROM" in line for line in starts), starts
    checks.check_nothing_was_sent_outside(lab)


def update_the_operating_system(lab: Lab, project: Project) -> None:
    """Bring an image with one more package to all servers. The pod finds the data on its NFS volume again."""
    old_boot = _boot_id(lab)
    old_version = _output(lab.machine(WORKER), f"cat {os_image.VERSION_FILE}")
    bundle = updates.build(lab, project, "operatingSystem: {extraPackages: [tree]}")
    project.share_choices(CLUSTER)
    for machine in lab.machines.values():
        _output(machine, f"test -e {paths.INSTALLED}")
    plane = lab.machine(CONTROL_PLANE)
    _start_rollout(plane, updates.insert(plane, bundle, lab.folder / "updates.iso"))
    _wait_for_rollout(plane, len(lab.machines))
    for machine in servers(lab):
        assert "nodebake.slot=b" in _output(machine, "cat /proc/cmdline")
        assert _output(machine, f"cat {os_image.VERSION_FILE}") != old_version
        _output(machine, "tree --version")
    assert old_boot in _wait_for_pod(lab)


def _start_rollout(plane: Machine, bundle: str) -> None:
    """Run `nodebake update` until the rollout has begun. A busy control plane may fail the health check at first."""
    command = f"nodebake update {bundle} --yes --canary=10 --timeout=1200 2>&1 | sed '/^{_STARTED}/q'"
    for _ in range(3):
        output = plane.run(command, timeout=BOOT).stdout
        print(output, flush=True)
        if _STARTED in output:
            return
    raise AssertionError(output)


def _wait_for_rollout(plane: Machine, machines: int) -> None:
    """Wait until the rollout has finished. Read its file, because starting the agent is slow in an emulator."""

    def ended() -> Rollout | None:
        rollout = Rollout.parse(json.loads(plane.run("cat", paths.LAST_ROLLOUT).stdout))
        print(time.strftime("%T"), rollout.summary, flush=True)
        if rollout.state == RolloutState.FINISHED:  # a busy worker can count as offline, and is updated later
            return rollout if rollout.counts == {Phase.DONE: machines} else None
        return None if rollout.is_running or rollout.state == RolloutState.OFFERED else rollout

    rollout = wait(ended, BOOT * plane.timeout_factor, "the rollout has ended", _POLL_SECONDS)
    assert rollout and rollout.state == RolloutState.FINISHED, rollout


def _output(machine: Machine, command: str) -> str:
    """Repeat a command until it succeeds, and return its output. A busy server may miss SSH's timeouts."""
    return wait(lambda: machine.run(command), BOOT * machine.timeout_factor, command, _POLL_SECONDS).stdout


def _boot_id(lab: Lab) -> str:
    return _output(lab.machine(WORKER), "cat /proc/sys/kernel/random/boot_id")


def _wait_for_pod(lab: Lab) -> str:
    """Wait until the pod has written to its volume in the worker's current boot. Return the pod's output."""
    boot_id = _boot_id(lab)

    def output() -> str:
        log = lab.kubectl("logs", "deployment/nfs").stdout
        return log if boot_id in log else ""

    return lab.wait(output, BOOT, "the pod has written to its NFS volume")
