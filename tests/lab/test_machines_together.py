"""Test a cluster of five virtual machines."""

from __future__ import annotations

import random
import time

import pytest

from nodebake.builder.lab.lab import Lab
from tests.lab import checks
from tests.lab.checks import Clock, get, wait_ready
from tests.lab.clocks import check_shifted_clock
from tests.lab.scenario import (
    BOOT,
    Baker,
    lease_holder,
    power_on,
    report,
    report_times,
    run_steps,
    stored_writes,
    switched_on,
    wait_settled,
    writing,
)
from tests.lab.virtual import SlowVirtualMachine

pytestmark = [pytest.mark.vm, pytest.mark.cores(4)]


def test_five_virtual_machines_form_a_cluster_and_survive_reboots(bake: Baker) -> None:
    with switched_on(bake, "five", SlowVirtualMachine) as lab:
        run_steps(
            lab,
            start_in_random_order,
            switch_off_a_control_plane_under_load,
            shift_the_leaders_clock,
            reboot_all_machines,
        )


def start_in_random_order(lab: Lab) -> None:
    order = random.sample(sorted(lab.machines), len(lab.machines))
    report(f"switched on in this order: {' '.join(order)}")
    wait_settled(lab, power_on(lab, *order))
    for machine in lab.machines.values():
        assert machine.run("systemctl --failed --no-legend --plain").stdout == ""
    for path in ("/etc/machine-id", "/etc/ssh/ssh_host_ed25519_key.pub"):
        assert len({machine.read(path) for machine in lab.machines.values()}) == len(lab.machines), path


def switch_off_a_control_plane_under_load(lab: Lab) -> None:
    """Shut down the leader during writes through a worker's load balancer. After power-on, it joins again by itself."""
    leader = lease_holder(lab, "kube-controller-manager")
    with writing(lab, "worker-2") as load:
        time.sleep(20)
        lab.machine(leader).shutdown()
        lab.wait(lambda: lease_holder(lab, "kube-controller-manager") not in ("", leader), 60, "another one leads")
        time.sleep(20)
    report(f"{leader} off: {len(load.acknowledged)} writes acknowledged, {len(load.failed)} failed: {load.failed}")
    assert load.acknowledged <= stored_writes(lab), "an acknowledged write is gone"
    assert len(load.acknowledged) > len(load.failed)
    lab.kubectl("delete", "cm", "-l", "app=writer", "--wait=false")
    clock = power_on(lab, leader)
    wait_ready(lab, BOOT, {leader}, clock)
    report_times(clock)


def shift_the_leaders_clock(lab: Lab) -> None:
    check_shifted_clock(lab, "control-1")


def reboot_all_machines(lab: Lab) -> None:
    boots = {name: boot_id(lab, name) for name in lab.machines}
    clock = Clock()
    for machine in lab.machines.values():
        machine.run("systemctl --no-block reboot")
    for name, before in boots.items():
        lab.machine(name).wait(lambda: boot_id(lab, name) != before, 150, "it has rebooted")  # noqa: B023
    wait_ready(lab, BOOT, None, clock)
    names = checks.nodes_for_pods(lab)
    checks.wait_pods(lab, "app=web", len(names), 180)
    address = get(lab, "service", "web")["spec"]["clusterIP"]
    lab.wait(lambda: checks.fetch_from_machine(lab, "worker-1", f"http://{address}/"), 120, "the Service answers")
    clock.mark("Service answers")
    report_times(clock)
    checks.check_nothing_was_sent_outside(lab)


def boot_id(lab: Lab, name: str) -> str:
    return lab.machine(name).read("/proc/sys/kernel/random/boot_id")
