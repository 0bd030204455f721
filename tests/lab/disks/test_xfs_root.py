"""The installer's root file system: its quotas, its growth and its repairs. The payload is fake."""

import os
import re

import pytest

from nodebake.builder.lab import host
from tests.lab.harness.scenario import run_steps
from tests.lab.harness.server import FAILURES, Server
from tests.lab.install import installer_media
from tests.lab.install.installer_media import (
    END_FIRST_BOOT,
    REFUSALS,
    STARTED,
    check_quotas,
    root_partition,
    wait_for_login,
)
from tests.support.install import xfs
from tests.support.manual import runbook

pytestmark = [pytest.mark.vm, pytest.mark.needs("mkfs.xfs")]
media = installer_media.media
machine = installer_media.machine

CHECKING = "checking the file system"
REPAIRING = "repairing the file system"
BEFORE_LOGIN = (*FAILURES, "login:")


def check_started(machine: Server) -> str:
    """Wait for a machine with its data and its quotas. Return the console's output since the last expected text."""
    output = wait_for_login(machine)
    check_quotas(machine, "/")
    assert machine.read("/var/kept") == "kept\n"
    return output


def install(machine: Server) -> None:
    machine.secure_boot = False
    machine.disks = [machine.new_disk(size=9 << 30)]
    machine.power_on()
    machine.expect(STARTED, failures=REFUSALS)
    assert CHECKING not in wait_for_login(machine)
    machine.wait(lambda: machine.run(END_FIRST_BOOT), 200, "cloud-init has finished")
    check_quotas(machine, "/")
    machine.run("echo kept >/var/kept")
    machine.eject("cidata")


def grow_the_disk(machine: Server) -> None:
    machine.shutdown()
    os.truncate(machine.disks[0].path, 20 << 30)
    machine.power_on()
    assert CHECKING not in check_started(machine)
    assert int(machine.run("df --output=size -B1 / | tail -1").stdout) > 17 << 30


def repair_after_a_power_cut(machine: Server) -> None:
    machine.run("sync /var/kept")
    machine.crash()
    with root_partition(machine) as device:
        xfs.lose_free_space(device, group=6)  # the growth has added that group, and the log has nothing about it
    machine.power_on()
    machine.expect(REPAIRING, failures=BEFORE_LOGIN)
    check_started(machine)


def discard_a_damaged_log_only_if_asked(machine: Server) -> None:
    machine.run("xfs_freeze -f / && xfs_freeze -u /")  # writes all changes to their places
    machine.crash()
    with root_partition(machine) as device:
        xfs.damage_log(device)
    machine.power_on()
    machine.expect("type: discard the log", failures=("login:", "emergency mode"))
    machine.send("yes\r")
    machine.expect("yes")
    with pytest.raises(host.LabError):
        machine.expect("Phase 1", 10, ())
    machine.send("discard the log\r")
    check_started(machine)


def read_the_disk_as_in_another_computer(machine: Server) -> None:
    """A read-only device refuses a mount that would turn the quotas off."""
    [command] = re.findall(r".*pulled /mnt", runbook.section("read-a-disk-in-another-computer"))
    machine.run("truncate -s 320M /var/disk && mkfs.xfs -q /var/disk")
    machine.run("mount -o prjquota /var/disk /mnt && umount /mnt")
    device = machine.run("losetup --find --show --read-only /var/disk").stdout.strip()
    machine.run(command.replace("/dev/mapper/pulled", device))


def test_the_root_has_quotas_and_grows_and_is_repaired(machine: Server) -> None:
    run_steps(
        machine,
        install,
        grow_the_disk,
        repair_after_a_power_cut,
        discard_a_damaged_log_only_if_asked,
        read_the_disk_as_in_another_computer,
    )
