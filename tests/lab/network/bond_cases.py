"""The installer's network with the real netplan and systemd-networkd. test_probes_on_a_bond.py runs this case."""

import subprocess
from pathlib import Path

import pytest

from nodebake.builder.lab.host import wait
from nodebake.installer import network, programs
from nodebake.protocol.machine.choices import Choices
from tests.support.network.server_room import ask_installer, settings_of

TEXT = """\
apiVersion: nodebake/v1
name: room
machineNetwork:
  subnet: 10.88.8.0/24
  gateway: 10.88.8.1
  interface: mgmt
  mtu: 9000
  netplan:
    ethernets: {eno1: {}, eno2: {}}
    bonds: {bond0: {interfaces: [eno1, eno2], parameters: {mode: 802.3ad, lacp-rate: fast, mii-monitor-interval: 100}}}
    vlans: {mgmt: {id: 60, link: bond0}}
nodes: [{name: control-1, role: control-plane, address: 10.88.8.12}]
"""
CARDS = ["eno1", "eno2"]
MACHINE = """
mount -t tmpfs tmpfs /etc/netplan
mount -o remount,ro /sys  # otherwise systemd-networkd would wait for udev
ip netns add switch
for card in eno1 eno2; do
  ip link add $card up type veth peer name $card netns switch
  ip link set $card addrgenmode none
  ip address flush $card
done
"""
SWITCH = """
ip link add trunk mtu 9000 type bond mode 802.3ad lacp_rate fast miimon 100
ip link set eno1 master trunk
ip link set eno2 master trunk
ip link set trunk up
ip link add mgmt up link trunk type vlan id 60
ip address add 10.88.8.1/24 dev mgmt
ip address add 10.88.8.12/24 dev mgmt
"""


def test_a_bond_and_a_vlan_come_up_without_an_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    starts = []

    def run(*command: str) -> None:
        if command[0] == "systemctl":
            starts.append(subprocess.Popen(["/usr/lib/systemd/systemd-networkd"]))
        elif command[0] != "systemd-sysusers":
            programs.run(*command)

    monkeypatch.setattr(network, "run", run)
    programs.run("sh", "-ec", MACHINE)
    settings = settings_of(tmp_path, TEXT, "control-1")
    stops, [warning], _ = ask_installer(settings, CARDS)  # the switch does not speak LACP yet
    assert not stops and "no answer" in warning

    programs.run("ip", "netns", "exec", "switch", "sh", "-ec", SWITCH)
    network.wait_for_links(settings, Choices())
    [stop] = wait(lambda: ask_installer(settings, CARDS).stops, 120, "LACP has aggregated the links")
    assert "already has this machine's address 10.88.8.12" in stop
    assert "mtu 9000" in programs.run("ip", "link", "show", "mgmt")
    assert "inet" not in programs.run("ip", "address", "show", "type", "vlan")
    assert "inet" not in programs.run("ip", "address", "show", "type", "bond")

    programs.run("ip", "-netns", "switch", "address", "delete", "10.88.8.12/24", "dev", "mgmt")
    assert ask_installer(settings, CARDS) == ([], [], {})
    assert len(starts) == 1
