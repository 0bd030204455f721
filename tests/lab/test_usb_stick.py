"""Test the two entries in the partition table of a bootable ISO. They matter only on a USB stick."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.formats.iso import BLOCK
from tests.lab.lab import Lab
from tests.lab.scenario import Baker, wait_console
from tests.lab.server import FAILURES, alone
from tests.lab.virtual import VirtualMachine, virtual

pytestmark = pytest.mark.vm
BOOT_SYSTEM = 17 * BLOCK + 7  # offset of the name of the boot system (ECMA-119, 8.2)


def test_boot_iso_starts_by_its_partition_and_finds_the_seed_in_a_second_drive(bake: Baker) -> None:
    bake.write("worker", "media: {type: thin}")
    bake.run("worker", "boot")
    folder = bake.project.root / "build/worker"
    stick = folder / "boot-amd64/boot.iso"
    with stick.open("r+b") as file:  # OVMF would start even a stick by El Torito
        file.seek(BOOT_SYSTEM)
        assert file.read(9) == b"EL TORITO"
        file.seek(BOOT_SYSTEM)
        file.write(bytes(BLOCK - 7))
    with alone(bake.project) as server:
        server.drive = "usb-stick"
        server.eject("cidata")
        server.insert(stick)
        server.insert(folder / "seeds/worker-1.iso")
        server.power_on()
        server.expect("step 5 of 5", failures=(*FAILURES, "Nodebake: cannot"))


def test_a_machine_with_its_own_linux_reads_the_iso_from_a_disk_with_partitions(bake: Baker) -> None:
    """A virtio disk stands in for the stick, because Debian's cloud kernel has no drivers for USB."""
    cluster = validation.load(bake.write("worker"), now=datetime.now(UTC))
    bake.run("worker", "node:worker-1")
    with Lab(bake.project.root / "build/worker", cluster, VirtualMachine) as lab:
        machine = virtual(lab, "worker-1")
        machine.eject("cidata")
        machine.disks = [lab.build / "seeds/worker-1.iso"]
        machine.power_on()
        wait_console(machine, "copying and verifying the payload")
        machine.run("test -b /dev/vdb1 -a -b /dev/vdb2")
