"""The installer on emulated servers. The payload is fake, so each test ends when the installed system starts."""

import os
import re
import shutil
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.formats.iso import EFI_IMAGE
from nodebake.builder.lab import host
from nodebake.builder.lab.host import wait
from nodebake.protocol.artifacts.installer_settings import DiskRule
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker
from tests.lab.harness.server import FAILURES, Disk, Server, server
from tests.lab.install import installer_media
from tests.lab.install.installer_media import NAME, REFUSALS, STARTED, Media, power_cycle, root_partition
from tests.lab.network.trunks import OnTrunks, untagged_lab
from tests.support.manual import runbook

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.vm]
media = installer_media.media
machine = installer_media.machine

WRITING = (*FAILURES, "step 3 of 5")


def write_other_system(disk: Disk, media: Media) -> None:
    """Give a disk an ESP whose GRUB prints a line and restarts."""
    configuration = disk.path.with_suffix(".cfg")
    configuration.write_text("echo the other system runs\nreboot\n")
    with disk.path.open("r+b") as target, media.system.files[EFI_IMAGE].path.open("rb") as source:
        target.seek(1 << 20)
        shutil.copyfileobj(source, target)
    host.run(["sh", "-c", 'echo 2048,16M,U | sfdisk --label gpt --no-tell-kernel "$0"', disk.path])
    host.run(["mcopy", "-o", "-i", f"{disk.path}@@1M", configuration, "::EFI/debian/grub.cfg"])


def boot_entries(machine: Server) -> int:
    """Count the entries named Nodebake. In EDK II's store, a live variable's header has the state 0x3f."""
    variables = next(machine.disks[0].path.parent.glob("OVMF_VARS*")).read_bytes()
    pattern = rb"\xaa\x55\x3f(?:.{29}|.{57})B\0o\0o\0t\0.{16}" + "Nodebake\0".encode("utf-16-le")
    return len(re.findall(pattern, variables, re.DOTALL))


@pytest.mark.needs("mkfs.xfs")
def test_a_stick_installs_the_only_empty_disk(machine: Server, media: Media, tmp_path: Path) -> None:
    machine.drive = "usb-stick"
    with_data = machine.new_disk("sata")
    with with_data.path.open("r+b") as file:
        file.write(b"data without a signature")
    before = with_data.last_write()
    machine.disks = [machine.new_disk("nvme", sector_size=4096), with_data]
    machine.power_on()
    machine.expect("step 3 of 5: writing /dev/nvme0n1", failures=REFUSALS)
    machine.expect(" left", failures=REFUSALS)
    machine.screenshot(tmp_path / "progress.png")
    machine.expect(STARTED, failures=REFUSALS)
    machine.crash()
    assert with_data.last_write() == before
    with root_partition(machine) as device:
        mode = host.run(["xfs_db", "-r", "-c", "path /var/lib/nodebake/seed", "-c", "print core.mode", device]).stdout
    assert mode == "core.mode = 040700\n"

    machine.eject("cidata")
    machine.drive = "cd"
    machine.power_on()
    assert '"Nodebake"' in machine.expect(STARTED)


@pytest.mark.needs("mcopy")
def test_another_system_is_started_and_not_touched(machine: Server, media: Media) -> None:
    machine.drive = "sata-cd"
    machine.disks.append(machine.new_disk("sata", serial="OTHER"))
    write_other_system(machine.disks[1], media)
    before = [disk.last_write() for disk in machine.disks]
    machine.power_on()
    for _ in range(2):  # the second start finds the firmware's variables from the first start
        machine.expect("32.0 GiB, QEMU HARDDISK, serial OTHER: an operating system", failures=WRITING)
        machine.expect("the other system runs", failures=(*WRITING, "loading the installer"))
    assert [disk.last_write() for disk in machine.disks] == before


def test_a_server_without_a_disk_says_so(machine: Server) -> None:
    machine.disks = []
    machine.power_on()
    machine.expect("it has no disk", failures=WRITING)
    machine.expect("-> attach a disk", failures=WRITING)


def test_wrong_guesses_are_corrected_at_the_console(bake: Baker, tmp_path: Path) -> None:
    """The interface and the data disk have other names, both disks have data, and the clock is years behind."""
    media = Media(bake, cluster="guessed")
    media.write()
    with Lab(media.folder, media.cluster, Server) as lab:
        machine = server(lab, NAME)
        machine.secure_boot = False
        machine.clock = "2020-01-01T00:00:00"
        machine.other_cards = ["52:54:00:00:99:01"]
        machine.disks = [machine.new_disk("sata", serial="USED"), machine.new_disk("nvme", size=1 << 30)]
        for disk in machine.disks:
            host.run(["mkfs.ext4", "-q", "-L", "archive", disk.path, "64M"])
        before = [disk.last_write() for disk in machine.disks]
        (time_server,) = lab.cluster.ntp
        lab.namespaces.run(["ip", "address", "add", f"{time_server}/24", "dev", "lab"])
        lab.namespaces.start([sys.executable, Path(__file__).with_name("timeserver.py"), time_server])
        failures = (*WRITING, "cannot continue", "cannot query", "cannot list")

        def look(text: str, name: str) -> str:
            output = machine.expect(text, failures=failures)
            time.sleep(2)  # the screen scrolls more slowly than the serial port
            machine.screenshot(tmp_path / f"{name}.png")
            return output

        machine.power_on()
        machine.expect("Show this machine's hardware")
        machine.send("h")
        entry = look("type restart", "hardware")
        assert 'installDisk: {serial: "USED"}' in entry
        [(interface, mac)] = re.findall(r"(enp\w+) +(02:\S+) +link +virtio_net", entry)
        machine.send("restart\r")

        problems = look("instead of eno1:", "problems")
        assert all(text in problems for text in ("eno1 is missing", "no suitable disk is empty", "Clock: ", "Built: "))
        machine.press(*interface, "ret")
        look("as the data disk", "data-disk")
        machine.send("nvme0n1\rnvme0n1\r")
        look("for the system:", "system-disk")
        machine.send("sda\r")
        look("type sda again", "confirmation")
        assert [disk.last_write() for disk in machine.disks] == before
        machine.send("sda\r")
        machine.expect("step 2 of 5", 300, failures)  # needs the time from the server
        machine.expect(STARTED, failures=REFUSALS)
        machine.expect("first-boot: verifying")
        addresses = machine.wait(lambda: machine.run(f"ip address show {interface}"), 60, "SSH works").stdout
        assert mac in addresses
        assert str(machine.node.address) in addresses
        assert "nvme-1" in machine.read("/var/lib/nodebake/chosen-disks.json")
        machine.run("cmp -n 1M /dev/nvme0n1 /dev/zero")
        machine.run("systemctl start network-online.target && systemctl is-active systemd-networkd-wait-online")

        # The manual describes the same file for a choice by hand.
        step = runbook.steps("choose-an-interface-or-disk")[-2].text
        [(file, lines)] = re.findall(r"`(/etc/\S+)`.*```ini (.*=)", step)
        assert {*f"{lines}{mac}".split()} <= {*machine.read(file.replace("NAME", "eno1")).split()}


class ServerOnTrunks(OnTrunks, Server):
    vlans = ("20=192.168.10.0/24", "30=10.30.0.0/24")


def test_a_taken_address_stops_the_installer_until_it_is_free(bake: Baker) -> None:
    """The other device answers only in a VLAN, on a bond."""
    media = Media(bake, cluster="bonded")
    media.write()
    with untagged_lab(bake.project, "bonded") as lab:
        lab.machine(NAME, ServerOnTrunks)
        machine = server(lab, NAME)
        machine.secure_boot = False
        machine.disks.append(machine.new_disk())
        before = [disk.last_write() for disk in machine.disks]
        taken = [f"{machine.node.address}/32", "dev", "lab"]
        lab.namespaces.run(["ip", "address", "add", *taken])
        machine.power_on()  # the bridge takes the address of one of its new ports
        mac = lab.namespaces.run(["ip", "-brief", "link", "show", "lab"]).stdout.split()[2]
        screen = " ".join(machine.expect("Or type ignore:", failures=WRITING).split())
        assert f"the device {mac} already has this machine's address {machine.node.address}" in screen
        assert [disk.last_write() for disk in machine.disks] == before
        lab.namespaces.run(["ip", "address", "delete", *taken])
        machine.expect("Warning: no answer from the gateway or the cluster (192.168.10.11) on vlan20", failures=WRITING)
        machine.expect(STARTED, failures=REFUSALS)


def test_an_arm64_server_is_installed_and_starts_with_secure_boot(bake: Baker) -> None:
    media = Media(bake, "arm64")
    media.write()
    with Lab(media.folder, media.cluster, Server) as lab:
        machine = server(lab, NAME)
        machine.power_on()
        machine.expect(STARTED, failures=REFUSALS)
        machine.expect("first-boot: verifying")
        # sshd starts only after first boot has refused the fake payload.
        assert machine.wait(lambda: machine.run("uname -mn"), BOOT, "SSH works").stdout == f"{NAME} aarch64\n"
        assert "Secure boot enabled" in machine.run("dmesg").stdout
        failed = machine.run("systemctl --failed --no-legend --plain").stdout.splitlines()
        assert all(line.startswith("nodebake-first-boot.") for line in failed), failed


def test_bad_input_touches_no_disk(machine: Server, media: Media, tmp_path: Path) -> None:
    machine.secure_boot = False
    machine.disks.append(machine.new_disk("nvme", serial="SECOND"))
    before = [disk.last_write() for disk in machine.disks]

    def insert(iso: Path) -> None:
        machine.eject("cidata")
        machine.insert(iso)

    machine.power_on()
    machine.expect("2 disks are empty", failures=WRITING)
    insert(media.write(serial="ANOTHER"))
    machine.expect("the ISO is for another machine", failures=WRITING)
    network = machine.node.network
    insert(media.write(network=network._replace(links=(replace(network.links[0], mac="52:54:00:00:99:99"),))))
    machine.expect(f"has the mac 52:54:00:00:99:99. This machine has: {network.links[0].mac}", failures=WRITING)
    insert(media.write(install_disk=DiskRule(min_size=100 << 30)))
    machine.expect("no disk is suitable", failures=WRITING)
    iso = media.write(install_disk=DiskRule(serial="SECOND"))
    iso.write_bytes(iso.read_bytes().replace(NAME.encode() * 3, NAME.upper().encode() * 3, 1))
    insert(iso)
    machine.expect("node.tar is damaged or cut off", failures=WRITING)
    machine.screenshot(tmp_path / "refusals.png")

    machine.clock = "1970-01-02T00:00:00"
    power_cycle(machine)
    machine.expect("its clock is earlier than the build", failures=(*REFUSALS, "step 2 of 5"))

    os.truncate(iso, iso.stat().st_size // 2)
    power_cycle(machine)
    machine.expect("the ISO is damaged or cut off", failures=WRITING)
    assert [disk.last_write() for disk in machine.disks] == before


@pytest.mark.needs("mcopy")
def test_wiping_and_reinstalling_survive_power_cuts(machine: Server, media: Media) -> None:
    machine.secure_boot = False
    machine.drive = "usb-cd"
    disk = machine.new_disk("sata")
    machine.disks = [disk]
    write_other_system(disk, media)
    media.write(install_disk=DiskRule(serial=disk.serial, wipe=True))
    machine.power_on()
    machine.expect("step 2 of 5", failures=REFUSALS)
    power_cycle(machine)
    machine.expect("step 3 of 5", failures=REFUSALS)
    wait(lambda: disk.path.stat().st_blocks * 512 > 30e6, 600, "a part of the image is written", interval=0.05)
    power_cycle(machine)
    assert "interrupted" in machine.expect("step 2 of 5", failures=REFUSALS)
    with disk.path.open("r+b", buffering=0) as file:
        # The disk loses a sector of os.img, of which the machine's page cache has a good copy.
        def lose_sector() -> bool:
            os.pwrite(file.fileno(), bytes(512), 100 << 20)
            return "step 4 of 5" in machine.console

        wait(lose_sector, 600, "the disk is written", interval=0.1)
    machine.expect("os.img differs from the original", failures=(*REFUSALS, "step 5 of 5"))
    power_cycle(machine)
    assert "interrupted" in machine.expect("step 5 of 5", failures=(*REFUSALS, STARTED))
    power_cycle(machine)
    machine.expect(STARTED, failures=(*REFUSALS, "loading the installer"))
    machine.crash()

    # Without `wipe`, and beside an empty disk, an interrupted reinstallation continues on the same disk.
    media.write()
    spare = machine.new_disk()
    before = spare.last_write()
    machine.drive = "cd"
    machine.disks = [spare, replace(disk, bus="nvme")]
    machine.power_on()
    machine.expect("Reinstall this machine")
    machine.send("r")
    machine.expect("DESTROY", failures=(*FAILURES, STARTED))
    machine.send("y")
    machine.expect("step 4 of 5", failures=REFUSALS)
    power_cycle(machine)
    assert "interrupted" in machine.expect("step 5 of 5", failures=(*REFUSALS, STARTED))
    assert boot_entries(machine) == 1
    machine.expect(STARTED, failures=REFUSALS)
    assert spare.last_write() == before
