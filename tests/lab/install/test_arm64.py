"""Test an arm64 worker, from its disk image to a node that runs pods."""

from datetime import UTC, datetime

import pytest

from nodebake.builder.clusterfile import validation
from tests.lab.harness import checks
from tests.lab.harness.checks import Clock, get, items, wait_machine_installed, wait_ready
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, report_times
from tests.lab.harness.server import Server, server

pytestmark = pytest.mark.vm


def test_a_worker_on_arm64_joins_a_control_plane_on_amd64(bake: Baker) -> None:
    project = bake("arm")
    file = project.clusters / "arm.yaml"
    project.doit(f"cluster={file}", "disk:worker")
    build = project.root / "build" / "arm"
    with Lab(build, validation.load(file, now=datetime.now(UTC)), Server) as lab:
        lab.machine("control", Container).power_on()
        wait_ready(lab, BOOT, {"control"})
        worker = server(lab, "worker")
        worker.eject("cidata")
        worker.disks[0].write_image(build / "disks" / "worker.raw.gz")
        clock = Clock()
        worker.power_on()
        worker.wait(lambda: get(lab, "node", "worker"), 2 * BOOT, "the kubelet has registered")
        clock.mark("registered")
        wait_ready(lab, BOOT, {"worker"}, clock)
        lab.wait(lambda: runs_dns(lab), BOOT, "CoreDNS runs there")
        clock.mark("CoreDNS Ready")
        wait_machine_installed(worker, BOOT)
        report_times(clock)
        about = get(lab, "node", "worker")["status"]["nodeInfo"]
        assert about["architecture"] == "arm64" and worker.run("uname -m").stdout == "aarch64\n"
        checks.check_nothing_was_sent_outside(lab)


def runs_dns(lab: Lab) -> bool:
    pods = items(lab, "pods", "-n", "kube-system", "-l", "k8s-app=kube-dns")
    return any(pod["spec"].get("nodeName") == "worker" and checks.condition(pod, "Ready") for pod in pods)
