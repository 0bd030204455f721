"""Install one machine with Debian's real-time kernel, and one with the kernel from backports."""

import pytest

from nodebake.protocol import paths
from tests.lab.etcd.etcd_machine import REFUSALS
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import Server, alone

pytestmark = [pytest.mark.vm, pytest.mark.long]

CHECKS = (
    "dmesg | grep 'Secure boot enabled'",
    # By default, a real-time kernel leaves out the firmware's services. The installer and updates need them.
    f"ls {paths.EFI_VARIABLES}/SecureBoot-*",
    "efibootmgr --timeout 3",
    "test -s /boot/config-$(uname -r)",
    "! systemctl --failed --no-legend | grep .",
    # An etcd machine does not need what pods need.
    "modprobe --all overlay br_netfilter vxlan nf_tables nft_queue",
    "for name in cpuset cpu io memory hugetlb pids; do grep -w $name /sys/fs/cgroup/cgroup.controllers || exit; done",
    "grep Y /sys/module/apparmor/parameters/enabled",
)


def install_and_check(machine: Server, version: str) -> None:
    for text in ("step 1 of 5", "starting slot a", "first-boot", "starting the services", "is up and healthy"):
        machine.expect(text, failures=REFUSALS)
    results = {command: machine.run(command, check=False) for command in (f"uname -v | grep {version}", *CHECKS)}
    assert not {command: result.stdout + result.stderr for command, result in results.items() if result.returncode}


def test_a_machine_runs_the_realtime_kernel(bake: Baker) -> None:
    bake.write("packages", "operatingSystem: {kernel: realtime}")
    with alone(bake.project, "packages", "etcd-1") as machine:
        machine.power_on()
        install_and_check(machine, "PREEMPT_RT")


def test_a_machine_names_an_unusable_card_and_runs_the_backports_kernel(bake: Baker) -> None:
    # Linux has a driver for each Ethernet card that QEMU emulates.
    bake.write("packages", "operatingSystem: {kernel: backports, kernelArgs: [modprobe.blacklist=e1000e]}")
    with alone(bake.project, "packages", "etcd-1") as machine:
        machine.extra_arguments = ["-device", "e1000e,romfile="]
        machine.power_on()
        machine.expect("Show this machine's hardware")
        machine.send("h")
        screen = " ".join(machine.expect("type restart", failures=REFUSALS).replace("#", "").split())
        assert "82574L Gigabit Network Connection [10d3]: the driver e1000e did not start -> " in screen
        assert screen.count("did not start") == 1 and "no driver" not in screen
        machine.send("restart\r")
        install_and_check(machine, "bpo")
