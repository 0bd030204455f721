"""Test that first boot reports each missing requirement before it changes anything on the machine.

One machine is switched on several times, each time with different memory or kernel options. While it runs, the test
causes and repairs further defects.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from nodebake.agent.status.first_boot import STEPS
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT, Baker, switched_on
from tests.lab.harness.virtual import VirtualMachine, virtual

pytestmark = pytest.mark.vm

FIRST_BOOT = "sh /var/lib/nodebake/first-boot install"
STOP = "systemctl stop nodebake-first-boot.service"  # otherwise it would retry during the tests
FILL = "fallocate -l 7G /full; truncate -s -100M /full"
PORT = "import socket, time; s = socket.create_server(('', 10250)); time.sleep(1000)"
# Prints a digest of everything that first boot may change.
SNAPSHOT = (
    "find /etc /usr /opt /var/lib -xdev -path /var/lib/systemd -prune"
    " -o -path /var/lib/cloud -prune -o ! -type d -printf '%p %s %T@\\n' | sort | sha256sum;"
    " grep -cE '^(vxlan|overlay) ' /proc/modules; true"
)


def assert_refused(machine: Machine, code: int, *messages: str) -> None:
    before = machine.run(SNAPSHOT).stdout
    result = machine.run(FIRST_BOOT, check=False, timeout=120)
    assert result.returncode == code, result.stdout + result.stderr
    assert all(text in result.stderr for text in messages), result.stderr
    assert machine.run(SNAPSHOT).stdout == before


@contextmanager
def with_defect(machine: Machine, defect: str, repair: str) -> Iterator[None]:
    """Run the command `defect` on the machine, and `repair` when the block ends."""
    machine.run(defect)
    try:
        yield
    finally:
        machine.run(repair)


def begin(machine: VirtualMachine) -> None:
    """Switch the machine on, stop first boot, and wait until cloud-init has finished."""
    machine.power_on()
    machine.wait(lambda: "first-boot: " in machine.console, 120, "first boot has begun")
    machine.wait(lambda: machine.run(STOP).returncode == 0, 60, "first boot is stopped")
    machine.wait_booted()


def test_missing_requirements_are_reported_before_the_machine_is_changed(bake: Baker) -> None:
    with switched_on(bake, "single", VirtualMachine) as lab:
        machine = virtual(lab, "only")
        normal_memory = machine.memory
        machine.memory = 1536
        begin(machine)
        assert_refused(machine, 89, "MiB of memory, but the role control-plane needs 1700 MiB")
        with with_defect(machine, "mv /usr/bin/openssl /root", "mv /root/openssl /usr/bin"):
            assert_refused(machine, 69, "the program openssl is missing")
        # systemd-timesyncd stores the latest time as this file's modification time. At a restart, systemd does not let
        # the clock go back behind that time.
        set_clock = (
            f"date -s @{machine.run('date +%s').stdout.strip()} && touch /var/lib/systemd/timesync/clock && sync"
        )
        with with_defect(machine, "date -s 2020-01-01", set_clock):
            assert_refused(machine, 85, "this machine's clock (Wed Jan  1", "is earlier than the build")
        machine.crash()

        machine.memory = normal_memory
        machine.kernel_options = "cgroup_disable=memory"
        begin(machine)
        with with_defect(
            machine,
            "fallocate -l 64M /swap && chmod 600 /swap && mkswap -q /swap && swapon /swap",
            "swapoff -a && rm /swap",
        ):
            assert_refused(machine, 90, "swap is on: /swap")
        with with_defect(machine, "useradd --uid 801 --no-create-home other", "userdel other"):
            assert_refused(machine, 92, "ID 801 belongs to 'other'")
        module = "/lib/modules/$(uname -r)/kernel/drivers/net/vxlan/vxlan.ko*"
        with with_defect(
            machine, f"mv {module} /root && depmod", "mv /root/vxlan.ko* $(dirname " + module + ") && depmod"
        ):
            assert_refused(machine, 94, "has no module vxlan")
        assert_refused(machine, 95, "the cgroup controller memory is disabled")
        machine.crash()

        machine.kernel_options = "apparmor=0"
        begin(machine)
        assert_refused(machine, 97, "AppArmor is disabled in the kernel", "apparmor=0")
        machine.run("mkdir -p /var/lib/etcd/member && sync")
        machine.crash()

        machine.kernel_options = ""
        begin(machine)
        assert_refused(machine, 87, "/var/lib/etcd contains data")
        machine.run("rm -r /var/lib/etcd")
        with with_defect(machine, f"systemd-run --unit taken python3 -c {PORT!r} && sleep 3", "systemctl stop taken"):
            assert_refused(machine, 91, "kubelet needs port 10250")
        with with_defect(machine, FILL, "rm /full"):
            assert_refused(machine, 88, "not enough space for /var/lib/nodebake")
        machine.run("systemctl --no-block start nodebake-first-boot.service")
        machine.wait(lambda: STEPS["health"] in machine.console, BOOT, "first boot accepts the repaired machine")
