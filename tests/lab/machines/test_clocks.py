"""Without a time server, the control planes follow the one of them with the smallest address that is on."""

import pytest

from nodebake.agent.status.first_boot import STEPS
from tests.lab.harness.container import Container
from tests.lab.harness.scenario import BOOT, Baker, power_on, switched_on
from tests.lab.harness.virtual import VirtualMachine
from tests.lab.machines.clocks import check_shifted_clock

pytestmark = pytest.mark.vm

# An emulated API server may exceed its time limits at the start if it has to share the processor with these units.
UNUSED = (
    "nodebake-first-boot",
    "nodebake-controller",
    "nodebake-audit",
    "nodebake-update",
    "nodebake-images",
    "nodebake-images.timer",
    "nodebake-etcd.timer",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
    "kubelet",
    "flanneld",
    "containerd",
)


def test_tokens_stay_valid_without_a_control_plane_and_with_a_shifted_clock(bake: Baker) -> None:
    """Only control-3 has a clock of its own. The others are containers, which is much faster."""
    with switched_on(bake, "five", VirtualMachine, {"control-1": Container, "control-2": Container}) as lab:
        power_on(lab, "control-1", "control-2", "control-3")
        machine = lab.machine("control-3")
        machine.wait(lambda: STEPS["health"] in machine.console, BOOT, "first boot has started the services")
        machine.run("systemctl", "--no-block", "stop", *UNUSED)
        lab.wait(
            lambda: lab.kubectl("--context=five-control-3", "get", "--raw=/readyz"), BOOT, "its API server is ready"
        )
        lab.machine("control-1").crash()
        check_shifted_clock(lab, "control-3")
