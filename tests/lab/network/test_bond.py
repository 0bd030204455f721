"""Boot a virtual machine with a bond, two VLANs and a disk for data, and change its network with updates."""

import os
import re
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from tests.conftest import Project
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, wait_healthy
from tests.lab.harness.updates import WHOLE, build, carry
from tests.lab.harness.virtual import VirtualMachine, virtual
from tests.lab.network.trunks import OnTrunks, pod_answers, untagged_lab

pytestmark = pytest.mark.vm
WORKER = "worker-1"
GATEWAY = "192.168.10.254"  # the lab's own address
NAME_SERVER = "192.168.10.11"
BOND = "/sys/class/net/bond0/bonding"


class MachineOnTrunks(OnTrunks, VirtualMachine):
    vlans = ("20=192.168.10.0/24", "21=192.168.10.0/24", "30=10.30.0.0/24")

    def unplug(self, card: str) -> None:
        """Pull the cable of nic0 or nic1, until the next power_on()."""
        self._run_qmp("set_link", name=card.replace("nic", "net"), up=False)


def test_a_bond_with_vlans_boots_and_updates_change_the_network(bake: Baker, tmp_path: Path) -> None:
    disk = tmp_path / "data.raw"
    disk.touch()
    os.truncate(disk, 64 << 20)
    with untagged_lab(bake("bonded"), "bonded") as lab:
        lab.machine("control-1")
        lab.machine(WORKER, MachineOnTrunks)
        virtual(lab, WORKER).disks.append(disk)
        run_steps(lab, install, use_the_devices, pull_a_cable, change_the_vlan, cut_the_machine_off, cut_the_power)


def use_the_devices(lab: Lab) -> None:
    machine = lab.machine(WORKER)
    assert sorted(machine.read(f"{BOND}/slaves").split()) == ["nic0", "nic1"]
    assert machine.run("findmnt -n -o SOURCE /srv/data").stdout == "/dev/vdb\n"
    machine.run("echo kept >/srv/data/file && sync")
    checks.apply(lab, *workload.web())
    check_networks(lab, "vlan20")


def pull_a_cable(lab: Lab) -> None:
    machine = lab.machine(WORKER)
    assert isinstance(machine, MachineOnTrunks)
    active = machine.read(f"{BOND}/active_slave")
    machine.unplug(active.strip())
    machine.wait(lambda: machine.read(f"{BOND}/active_slave") != active, 30, "the bond uses the other card")
    check_networks(lab, "vlan20")


def change_the_vlan(lab: Lab) -> None:
    settings = f"gateway: {GATEWAY}\n      nameservers: [{NAME_SERVER}]\n      netplan:"
    lab.cluster.file.write_text(lab.cluster.file.read_text().replace("netplan:", settings))
    result = update(lab, 20, 21)
    assert result.returncode == 0, result.stdout + result.stderr
    check_changed_network(lab)


def cut_the_machine_off(lab: Lab) -> None:
    """The switch does not have the VLAN 99."""
    result = update(lab, 21, 99)
    output = result.stdout + result.stderr
    assert result.returncode != 0 and WORKER in output, output
    check_changed_network(lab)
    assert f"cannot change the network: the gateway {GATEWAY} does not answer" in output, output
    assert f"the gateway {GATEWAY} does not answer" in lab.machine(WORKER).run("journalctl -u nodebake-apply").stdout


def cut_the_power(lab: Lab) -> None:
    machine = lab.machine(WORKER)
    machine.crash()
    machine.power_on()
    check_changed_network(lab)
    assert machine.read("/srv/data/file") == "kept\n"


def update(lab: Lab, old: int, new: int) -> CompletedProcess[str]:
    """Replace a VLAN and the bond's monitoring interval, and update the cluster."""
    text = re.sub(rf"(vlan|id: ){old}\b", rf"\g<1>{new}", lab.cluster.file.read_text())
    lab.cluster.file.write_text(re.sub(r"interval: \d+", f"interval: {new}0", text))
    plane = lab.machine("control-1")
    bundle = carry(plane, build(lab, Project(lab.build.parents[1])))
    return plane.run(f"nodebake update {bundle} --yes --canary=10", check=False, timeout=WHOLE)


def check_changed_network(lab: Lab) -> None:
    machine = lab.machine(WORKER)
    wait_healthy(machine)
    assert f"via {GATEWAY} dev vlan21" in machine.run("ip route show default").stdout
    assert machine.read(f"{BOND}/miimon") == "210\n"
    assert NAME_SERVER in machine.run("resolvectl dns vlan21").stdout
    check_networks(lab, "vlan21")


def check_networks(lab: Lab, device: str) -> None:
    """Check the worker's VLANs, the storage network, and the way from the control plane to a pod on the worker."""
    machine = lab.machine(WORKER)
    addresses = re.findall(r"(\w+)@bond0 +\w+ *(\S*)", machine.run("ip -brief address show type vlan").stdout)
    assert dict(addresses) == {device: "192.168.10.21/24", "vlan30": "10.30.0.21/24"}
    machine.run("ping -c 1 -w 20 -I vlan30 10.30.0.254")
    lab.wait(lambda: pod_answers(lab, BOOT), BOOT, "the control plane reaches the pod")
