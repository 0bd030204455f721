"""Test a machine that has only its disk image: firmware, boot loader, kernel, cloud-init and first boot."""

import json
import os
from pathlib import Path

import pytest

from nodebake.protocol.artifacts.disk_layout import ESP_SIZE, ROOT_NAME, TARBALL
from tests.lab.harness.checks import wait_machine_installed, wait_ready
from tests.lab.harness.container import Container
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, power_on, switched_on
from tests.lab.harness.server import Server, server

pytestmark = pytest.mark.vm

SIZE = 12 << 30  # size of the machine's disk in bytes


def check_console(machine: Server, screenshots: Path) -> None:
    """Check that the screen and the serial port follow the machine's health, and still offer a login."""

    def expect_on_both(text: str) -> None:
        machine.expect(text, 300)
        machine.wait(lambda: text in machine.run("cat /dev/vcs1").stdout, 10, f"the screen shows {text!r}")

    expect_on_both(f"addresses    {machine.node.address} (")
    expect_on_both("health       healthy")
    machine.screenshot(screenshots / "healthy.png")
    machine.run("systemctl stop kube-proxy")
    expect_on_both("problem      kube-proxy ")
    machine.screenshot(screenshots / "not-healthy.png")
    machine.expect("login: ", 30)
    machine.send("root\r")
    machine.expect("Password:", 60)


def test_from_a_disk_image_to_a_healthy_node(bake: Baker, tmp_path: Path) -> None:
    """The machine is installed with Secure Boot. Then it boots without, and with new firmware variables."""
    with switched_on(bake, "servers", Server, {"control-1": Container}) as lab:
        machine = server(lab, "worker-1")
        disk = machine.disks[0].path
        words = {"NAME": machine.name, "FILE": str(lab.build / "disks/worker-1.raw.gz"), "DEVICE": str(disk)}
        Operator(lab, bake("servers")).follow("write-a-disk-image", machine.name, {3: None}, **words)
        machine.eject("cidata")
        os.truncate(disk, SIZE)
        power_on(lab)
        machine.expect("first-boot: checking that this machine is worker-1", 1200)
        wait_machine_installed(machine, BOOT)
        wait_ready(lab, BOOT)
        check_console(machine, tmp_path)

        assert "Secure boot enabled" in machine.run("dmesg").stdout

        # The root file system has grown. The kernel finds it by an ID that no other machine's disk has.
        parts = json.loads(machine.run("lsblk --json --bytes --output PARTLABEL,PARTUUID,SIZE /dev/vda").stdout)
        by_name = {part["partlabel"]: part for part in parts["blockdevices"]}
        assert by_name[ROOT_NAME]["size"] > SIZE - ESP_SIZE - (4 << 20)
        assert f"root=PARTUUID={by_name[ROOT_NAME]['partuuid']}" in machine.read("/proc/cmdline")
        assert int(machine.run("df --output=size -B1 / | tail -1").stdout) > SIZE - (3 << 30)

        # The node tarball is deleted. After a reboot without it, the machine is the same.
        machine.run(f"test ! -e /{TARBALL}")
        assert "interface auto: enp" in machine.run("nodebake status", check=False).stdout
        itself = f"hostname; ip -brief address show to {machine.node.address}; cat /etc/machine-id /etc/ssh/*.pub"
        before = machine.run(itself).stdout
        booted = machine.read("/proc/sys/kernel/random/boot_id")
        machine.shutdown()
        machine.secure_boot = False
        machine.power_on()
        machine.wait(lambda: machine.run("nodebake status"), BOOT, "the machine is healthy again")
        assert machine.run(itself).stdout == before
        assert machine.read("/proc/sys/kernel/random/boot_id") != booted
        assert "Secure boot enabled" not in machine.run("dmesg").stdout
        machine.run("systemctl is-active systemd-repart && systemctl is-active systemd-growfs-root")
