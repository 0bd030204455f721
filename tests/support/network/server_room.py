"""Run the installer's checks in a network namespace, whose veth devices stand for network adapters."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from nodebake.builder.artifacts.seed import installer_settings
from nodebake.installer import main, network
from nodebake.installer.console import explain
from nodebake.installer.disks import Content, Disk
from nodebake.installer.machine import Machine
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.machine.interfaces import Interface
from tests.support.builder import artifacts
from tests.support.builder.cluster_files import load
from tests.support.network.namespaces import Namespace

TEXT = """\
apiVersion: nodebake/v1
name: room
machineNetwork: {subnet: 10.88.8.0/24, gateway: 10.88.8.1, interface: eno1}
kubernetes: {virtualIP: 10.88.8.10}
pools:
  - {name: control, role: control-plane, count: 3, firstAddress: 10.88.8.11}
  - {name: worker, role: worker, count: 1, firstAddress: 10.88.8.21}
"""
NAME = "control-2"  # has 10.88.8.12
MACS = {"router": "02:00:00:00:00:01", "control": "02:00:00:00:00:02", "printer": "02:00:00:00:00:03"}


class Verdict(NamedTuple):
    stops: list[str]
    warnings: list[str]
    interfaces: Mapping[str, str]


class Room:
    """A server and three other devices. The switch has the VLANs `right` and `wrong`."""

    def __init__(self, stack: ExitStack) -> None:
        self.switch = Namespace(stack)
        self.switch.run("ip link add right up type bridge; ip link add wrong up type bridge")
        self.server = Namespace(stack, self.switch)
        self.devices = {name: Namespace(stack, self.switch) for name in MACS}
        self.server.run("mount -t sysfs sysfs /sys")
        self._cards: list[str] = []
        self._ports: list[str] = []

    def cable(self, cards: Mapping[str, str] = {"eno1": "right"}, **devices: list[int]) -> None:
        """Connect the server's cards to VLANs, and give devices in the VLAN `right` the addresses 10.88.8.NUMBER."""
        self.switch.run("".join(f"ip link delete {port};" for port in self._ports))
        self._cards = [*cards]
        self._ports = [*cards, *devices]
        for card, vlan in cards.items():
            self.connect(card, vlan, self.server, card)
        for name, numbers in devices.items():
            self.connect(name, "right", self.devices[name], "eth0")
            self.devices[name].run(f"ip link set eth0 address {MACS[name]} mtu 9000")
            self.devices[name].run("".join(f"ip address add 10.88.8.{number}/24 dev eth0;" for number in numbers))

    def connect(self, port: str, vlan: str, device: Namespace, card: str) -> None:
        self.switch.run(f"ip link add {port} up mtu 9000 master {vlan} type veth peer name {card} netns {device.pid}")
        device.run(f"ip link set {card} up mtu 1500")

    def install(self, folder: Path, text: str = TEXT, name: str = NAME) -> Verdict:
        return self.server.call(_ask_without_networkd, settings_of(folder, text, name), self._cards)


def _ask_without_networkd(settings: Settings, cards: list[str]) -> Verdict:
    with mock.patch.object(network, "start"):  # tests/lab/network/bond_cases.py runs systemd-networkd
        return ask_installer(settings, cards)


def settings_of(folder: Path, text: str, name: str) -> Settings:
    """Return what the installer reads from the ISO of a machine in a cluster file."""
    cluster = load(folder, text)
    return Settings.parse(installer_settings(cluster, cluster.node(name), artifacts.secrets(folder, cluster)).to_json())


def ask_installer(settings: Settings, cards: Sequence[str]) -> Verdict:
    """Return the result of step 1 on a machine with an empty disk, and with a link on each card."""
    machine = Machine("amd64", [Interface(name, "", has_link=True) for name in cards], "", 0, 4096)
    seed = mock.Mock(settings=settings, manifest=mock.Mock(fields={"macs": "", "serial": "", "until": 1}))
    check = main._check_hardware(machine, [Disk("/dev/blank", 1 << 40, Content.EMPTY)], seed, {}, reinstall=False)
    return Verdict(list(map(explain, check.problems)), list(map(str, check.warnings)), check.choices.interfaces)
