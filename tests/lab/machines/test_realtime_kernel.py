"""Install one machine with Debian's real-time kernel."""

from datetime import UTC, datetime

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.protocol import paths
from tests.lab.etcd.etcd_machine import REFUSALS
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import Server, server

pytestmark = [pytest.mark.vm, pytest.mark.long]

CHECKS = (
    "uname -v | grep PREEMPT_RT",
    "dmesg | grep 'Secure boot enabled'",
    # By default, a real-time kernel leaves out the firmware's services. The installer and updates need them.
    f"ls {paths.EFI_VARIABLES}/SecureBoot-*",
    "efibootmgr --timeout 3",
    # An etcd machine does not need what pods need.
    "modprobe --all overlay br_netfilter vxlan nf_tables nft_queue",
    "for name in cpuset cpu io memory hugetlb pids; do grep -w $name /sys/fs/cgroup/cgroup.controllers || exit; done",
    "grep Y /sys/module/apparmor/parameters/enabled",
)


def test_a_machine_runs_the_realtime_kernel(bake: Baker) -> None:
    file = bake.write("packages", "operatingSystem: {kernel: realtime}")
    bake.run("packages", "node:etcd-1")
    cluster = validation.load(file, now=datetime.now(UTC))
    with Lab(bake.project.root / "build/packages", cluster, Server) as lab:
        machine = server(lab, "etcd-1")
        machine.power_on()
        for text in ("step 1 of 5", "starting slot a", "first-boot", "starting the services", "is up and healthy"):
            machine.expect(text, failures=REFUSALS)
        results = {command: machine.run(command, check=False) for command in CHECKS}
    assert not {command: result.stdout + result.stderr for command, result in results.items() if result.returncode}
