"""Tests of first boot on a virtual machine with a wrong clock, swap, and its seed on a disk."""

import sys
import time
from pathlib import Path

import pytest

from nodebake.agent.status.first_boot import STEPS
from tests.lab.harness.scenario import BOOT, Baker, switched_on
from tests.lab.harness.virtual import VirtualMachine, virtual

pytestmark = pytest.mark.vm


def test_the_clock_is_set_and_swap_is_turned_off(bake: Baker) -> None:
    """First boot reports that the clock says 2020, and continues as soon as the time server has answered.

    Then it turns off swap that is in the machine's fstab, and swap stays off after a power cut. The seed is on a disk
    instead of a CD, as on a USB stick. The control plane stays off, so the worker's services only wait.
    """
    bake.write("worker", "machineNetwork: {ntp: [192.168.10.250]}", 'operatingSystem: {swap: "off"}')
    bake.run("worker")
    with switched_on(bake, "worker", VirtualMachine) as lab:
        machine = virtual(lab, "worker-1")
        machine.clock = "2020-01-01T00:00:00"
        machine.eject("cidata")
        machine.disks.append(lab.build / "seeds" / "worker-1.iso")
        (time_server,) = lab.cluster.ntp
        lab.namespaces.run(["ip", "address", "add", f"{time_server}/24", "dev", "lab"])
        machine.power_on()
        machine.wait(lambda: "is earlier than the build" in machine.console, BOOT, "first boot reports the wrong clock")
        machine.run("test -b /dev/vdb1 -a -b /dev/vdb2")  # the ISO's partitions must not hide the seed
        machine.run("fallocate -l 64M /swap && chmod 600 /swap && mkswap -q /swap && swapon /swap")
        machine.run("echo '/swap none swap sw 0 0' >>/etc/fstab && sync")
        assert "/swap" in machine.read("/proc/swaps")
        lab.namespaces.start([sys.executable, Path(__file__).with_name("timeserver.py"), time_server])
        machine.wait(lambda: abs(float(machine.run("date +%s").stdout) - time.time()) < 5, 120, "the clock is right")
        machine.wait(lambda: STEPS["units"] in machine.console, BOOT, "first boot has changed the machine")
        assert "/swap" not in machine.read("/proc/swaps")
        machine.crash()
        before = len(machine.console)
        machine.power_on()
        machine.wait(lambda: STEPS["health"] in machine.console[before:], BOOT, "first boot has started the services")
        machine.wait(lambda: "NTPSynchronized=yes" in machine.run("timedatectl show").stdout, 60, "NTP sets the clock")
        assert "/swap" not in machine.read("/proc/swaps")
