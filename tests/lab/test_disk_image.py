"""Test a machine that has only its disk image: firmware, boot loader, kernel, cloud-init and first boot."""

from __future__ import annotations

import json
import os

import pytest

from recipes.lab.container import Container
from tests.lab.operators import Operator
from tests.lab.scenario import BOOT, Baker, power_on, switched_on, wait_settled
from tests.lab.server import Server, server

pytestmark = pytest.mark.vm

SIZE = 12 << 30  # size of the machine's disk in bytes


def test_from_a_disk_image_to_a_service_that_answers(bake: Baker) -> None:
    """The machine is installed with Secure Boot. Then it boots without, and with new firmware variables."""
    with switched_on(bake, "worker", Server, {"control-1": Container}) as lab:
        machine = server(lab, "worker-1")
        disk = machine.disks[0].path
        words = {"NAME": machine.name, "FILE": str(lab.build / "disks/worker-1.raw.gz"), "DEVICE": str(disk)}
        Operator(lab, bake("worker")).follow("write-a-disk-image", machine.name, {3: None}, **words)
        machine.eject("cidata")
        os.truncate(disk, SIZE)
        wait_settled(lab, power_on(lab))

        assert "Secure boot enabled" in machine.run("dmesg").stdout

        # The root file system has grown. The kernel finds it by an ID that no other machine's disk has.
        parts = json.loads(machine.run("lsblk --json --bytes --output PARTLABEL,PARTUUID,SIZE /dev/vda").stdout)
        by_name = {part["partlabel"]: part for part in parts["blockdevices"]}
        assert by_name["root"]["size"] > SIZE - (1 << 30)
        assert f"root=PARTUUID={by_name['root']['partuuid']}" in machine.read("/proc/cmdline")
        assert int(machine.run("df --output=size -B1 / | tail -1").stdout) > SIZE - (2 << 30)

        # The seed has been erased. After a reboot without it, the machine is the same.
        seed = "/dev/disk/by-partlabel/seed"
        assert machine.run(f"blkid --probe --match-tag TYPE {seed}", check=False).stdout.strip() == ""
        machine.run(f"cmp --bytes={by_name['seed']['size']} {seed} /dev/zero", timeout=300)
        assert not machine.run("ls /dev/disk/by-label | grep cidata", check=False).stdout
        (link,) = machine.node.network.links
        itself = f"hostname; ip -brief address show dev {link.name}; cat /etc/machine-id /etc/ssh/*.pub"
        before = machine.run(itself).stdout
        booted = machine.read("/proc/sys/kernel/random/boot_id")
        machine.shutdown()
        machine.secure_boot = False
        machine.power_on()
        machine.wait(lambda: machine.run("nodebake status"), BOOT, "the machine is healthy again")
        assert machine.run(itself).stdout == before
        assert machine.read("/proc/sys/kernel/random/boot_id") != booted
        assert "Secure boot enabled" not in machine.run("dmesg").stdout
