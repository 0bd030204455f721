"""Tests of a cluster of five virtual machines. All tests share one lab, and must leave it unchanged."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator

import pytest

from recipes.lab.background import ready_nodes
from recipes.lab.lab import Lab
from tests.lab import checks
from tests.lab.checks import Clock, get, wait_ready
from tests.lab.scenario import (
    BOOT,
    Baker,
    lease_holder,
    power_on,
    report,
    report_times,
    stored_writes,
    switched_on,
    wait_settled,
    writing,
)
from tests.lab.test_clocks import check_shifted_clock
from tests.lab.virtual import SlowVirtualMachine

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def five(bake: Baker) -> Iterator[Lab]:
    """A running cluster whose machines were switched on in random order."""
    with switched_on(bake, "five", SlowVirtualMachine) as lab:
        order = random.sample(sorted(lab.machines), len(lab.machines))
        report(f"switched on in this order: {' '.join(order)}")
        clock = power_on(lab, *order)
        wait_settled(lab, clock)
        yield lab


def test_five_machines_become_a_cluster(five: Lab) -> None:
    assert ready_nodes(five) == set(five.machines)
    for machine in five.machines.values():
        assert machine.run("systemctl --failed --no-legend --plain").stdout == ""


@pytest.mark.parametrize("path", ["/etc/machine-id", "/etc/ssh/ssh_host_ed25519_key.pub"])
def test_machines_have_different_identities(five: Lab, path: str) -> None:
    assert len({machine.read(path) for machine in five.machines.values()}) == len(five.machines)


def test_a_control_plane_is_switched_off_under_load(five: Lab) -> None:
    """Shut down the leader during writes through a worker's load balancer. After power-on, it joins again by itself."""
    leader = lease_holder(five, "kube-controller-manager")
    with writing(five, "worker-2") as load:
        time.sleep(20)
        five.machine(leader).shutdown()
        five.wait(lambda: lease_holder(five, "kube-controller-manager") not in ("", leader), 60, "another one leads")
        time.sleep(20)
    report(f"{leader} off: {len(load.acknowledged)} writes acknowledged, {len(load.failed)} failed: {load.failed}")
    assert load.acknowledged <= stored_writes(five), "an acknowledged write is gone"
    assert len(load.acknowledged) > len(load.failed)
    five.kubectl("delete", "cm", "-l", "app=writer", "--wait=false")
    clock = power_on(five, leader)
    wait_ready(five, BOOT, {leader}, clock)
    report_times(clock)


def test_control_planes_follow_a_shifted_clock_of_their_leader(five: Lab) -> None:
    check_shifted_clock(five, "control-1")


def test_all_machines_reboot_at_once(five: Lab) -> None:
    boots = {name: boot_id(five, name) for name in five.machines}
    clock = Clock()
    for machine in five.machines.values():
        machine.run("systemctl --no-block reboot")
    for name, before in boots.items():
        five.machine(name).wait(lambda: boot_id(five, name) != before, 150, "it has rebooted")  # noqa: B023
    wait_ready(five, BOOT, None, clock)
    names = checks.nodes_for_pods(five)
    checks.wait_pods(five, "app=web", len(names), 180)
    address = get(five, "service", "web")["spec"]["clusterIP"]
    five.wait(lambda: checks.fetch_from_machine(five, "worker-1", f"http://{address}/"), 120, "the Service answers")
    clock.mark("Service answers")
    report_times(clock)
    checks.check_nothing_was_sent_outside(five)


def boot_id(lab: Lab, name: str) -> str:
    return lab.machine(name).read("/proc/sys/kernel/random/boot_id")
