"""Two boot disks as RAID 1, and disks that had md or LVM before. The payload is fake, so the machines have no agent."""

from collections.abc import Iterator

import pytest

from nodebake.protocol.artifacts.disk_layout import ARRAY
from nodebake.protocol.artifacts.installer_settings import DiskRule
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import FAILURES, Server, server
from tests.lab.install.installer_media import (
    END_FIRST_BOOT,
    NAME,
    REFUSALS,
    STARTED,
    Media,
    check_quotas,
    power_cycle,
    wait_for_login,
)

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.vm]

# tail would seek in the file, which efivarfs refuses.
RECORDED_HALVES = "cat /sys/firmware/efi/efivars/NodebakeMirror-* | tail -c +5 | wc -w"
MAKE_VOLUMES = """set -e
for disk in vdc vdd; do
    printf ',64M\\n,64M\\n' | sfdisk --label gpt --lock /dev/$disk
    udevadm wait --settle /dev/${disk}2
    vgcreate old$disk /dev/${disk}1
    lvcreate --size 8M old$disk
    mdadm --create /dev/md/$disk --run --level=0 --force --raid-devices=1 --homehost=any /dev/${disk}2
done
"""


@pytest.fixture
def media(bake: Baker) -> Media:
    return Media(bake, "amd64", "worker", "operatingSystem: {extraPackages: [lvm2]}")


@pytest.fixture
def machine(media: Media) -> Iterator[Server]:
    media.write(install_disk=DiskRule(mirror=True, max_size=10 << 30))
    with Lab(media.folder, media.cluster, Server) as lab:
        machine = server(lab, NAME)
        machine.secure_boot = False
        machine.disks = [machine.new_disk(size=gibibytes << 30) for gibibytes in (9, 9, 20, 20)]
        yield machine


def install(machine: Server) -> None:
    machine.power_on()
    machine.expect("writing /dev/vda and /dev/vdb", failures=REFUSALS)
    machine.expect(STARTED, failures=REFUSALS)
    wait_for_login(machine)
    machine.wait(lambda: machine.run(END_FIRST_BOOT), 200, "cloud-init has finished")
    state = machine.read("/proc/mdstat")
    assert "[UU]" in state and "resync" not in state
    check_quotas(machine, "/")
    assert machine.run("efibootmgr").stdout.count("Nodebake") == 2
    assert machine.run(RECORDED_HALVES).stdout == "2\n"
    failed = machine.run("systemctl --failed --no-legend --plain").stdout.splitlines()
    assert all(line.startswith("nodebake-first-boot.") for line in failed), failed


def fail_first_disk(machine: Server) -> None:
    machine.run(f"sync && mdadm {ARRAY} --fail /dev/vda2 && touch /var/newer && sync")
    machine.wait(lambda: machine.run(f'test "$({RECORDED_HALVES})" = 1'), 60, "the firmware knows of the failure")


def start_failed_disk_beside_good_disk(machine: Server) -> None:
    machine.eject("cidata")
    power_cycle(machine)
    machine.expect("has left the mirror. Restarting from /dev/vdb", failures=(*FAILURES, "login:"))
    machine.expect("starting with only one boot disk: /dev/vdb")
    wait_for_login(machine)
    machine.run("test -e /var/newer")
    state = machine.read("/proc/mdstat")
    assert "[_U]" in state and "raid0 vd" not in state


def start_failed_disk_alone(machine: Server) -> None:
    machine.disks = machine.disks[:1]
    before = machine.disks[0].last_write()
    power_cycle(machine)
    machine.expect("/dev/vda is out of date", failures=(*FAILURES, "login:"))
    machine.expect("type: start /dev/vda")
    machine.send("yes\r")
    machine.expect("/dev/vda is out of date", 60)
    assert machine.disks[0].last_write() == before
    machine.send("start /dev/vda\r")
    wait_for_login(machine)
    machine.run("test ! -e /var/newer")


def wipe_first_disk(machine: Server, media: Media) -> None:
    wiped, kept = machine.disks
    before = kept.last_write()
    machine.insert(media.write(install_disk=DiskRule(serial=wiped.serial, wipe=True)))
    machine.power_on()
    assert "LVM2_member" in machine.expect("step 5 of 5", failures=REFUSALS)
    assert kept.last_write() == before


def test_a_stale_half_waits_and_former_volumes_are_wiped(machine: Server, media: Media) -> None:
    with_volumes = machine.disks[2:]
    install(machine)
    machine.run(MAKE_VOLUMES, timeout=150)
    fail_first_disk(machine)
    start_failed_disk_beside_good_disk(machine)
    start_failed_disk_alone(machine)
    machine.crash()
    machine.disks = with_volumes
    wipe_first_disk(machine, media)
