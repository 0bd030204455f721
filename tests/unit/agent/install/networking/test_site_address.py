"""Run `nodebake address` and updates on a machine with a replacement of netplan."""

import json
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import address
from nodebake.agent.cli import main as cli
from nodebake.agent.host.system import CommandResult
from nodebake.agent.install.artifact import Artifact, Reason
from nodebake.agent.install.networking import network, network_devices
from nodebake.agent.install.store import generation_store
from nodebake.agent.status.network import kernel, site
from nodebake.builder.model.cluster import Link, Route
from nodebake.builder.render import overlays
from nodebake.builder.render.network import node_file
from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.choices import Choices
from tests.support import samples
from tests.support.machines.machine import Machine

OWN = "192.168.10.21/24"
MOVE = "10.20.0.21/24 --gateway 10.20.0.1"
SERVICES = ("10.96.0.0/16", "192.168.10.1")


class Host:
    """A worker that was installed in the network 10.10.0.0/24, and has moved to 10.20.0.0/24."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.gateways = {"10.20.0.1"}
        self.leases: list[str] = []
        self.commands: list[str] = []

    def artifact(self, release: str, site_address: str | None = "10.10.0.21/24", **changes: Any) -> Artifact:
        node = samples.ha().workers[0]
        route = Route(IPv4Network("10.50.0.0/16"), IPv4Address("10.10.0.254"))
        settings = node.network._replace(links=(Link("nic0"),), gateway=IPv4Address("10.10.0.1"), routes=(route,))
        settings = settings._replace(**changes)
        node = node._replace(network=settings, site_address=samples.address(site_address) if site_address else None)
        rendered = overlays.node_files(samples.ha(), node, generated="2020-01-01", install_by="2999-01-01")
        files = [node_file(samples.ha(), node), *(file for file in rendered if file.path.endswith(".env"))]
        return self.machine.artifact(release, {file.path: (file.data or b"").decode() for file in files})

    def run(self, command: list[str], **options: object) -> CommandResult:
        self.commands.append(" ".join(command))
        return CommandResult(command[-1], 0)

    def addresses(self) -> list[kernel.KernelAddress]:
        return [kernel.KernelAddress(IPv4Interface(text), "nic0", text != OWN) for text in (OWN, *self.leases)]

    def command(self, words: str) -> int:
        return cli.main(["address", *words.split()])

    @property
    def card(self) -> dict[str, Any]:
        return dict(json.loads(self.machine.path(network.PERMANENT).read_text())["network"]["ethernets"]["nic0"])

    @property
    def routes(self) -> set[tuple[str, str]]:
        return {(route["to"], route["via"]) for route in self.card["routes"]}


@pytest.fixture
def host(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(machine)
    for module in (network, network_devices, address):
        monkeypatch.setattr(module, "run", host.run)
    monkeypatch.setattr(network, "is_neighbour", lambda system, gateway: gateway in host.gateways)
    monkeypatch.setattr(network, "time", Mock())
    monkeypatch.setattr(kernel, "addresses", host.addresses)
    monkeypatch.setattr(site, "warnings", lambda system: [])
    monkeypatch.setattr(address, "System", lambda: machine.system)
    monkeypatch.setattr(address, "require_root", Mock())
    monkeypatch.setattr(address, "signal", Mock())
    machine.write(network.PERMANENT, "")
    assert machine.install(host.artifact("a"), Reason.INSTALL) == 0
    machine.write(network.PERMANENT, machine.path(paths.NETWORK).read_text())
    return host


def test_updates_and_reverts_keep_a_choice_until_it_is_reset(host: Host, machine: Machine) -> None:
    assert host.command(MOVE) == 0
    assert "systemctl --no-block try-restart kube-proxy.service" in host.commands
    assert Choices.read(machine.root).describe() == ["site address 10.20.0.21/24, gateway 10.20.0.1"]
    generation_store.hold(machine.system)
    assert machine.install(host.artifact("b", "10.10.0.99/24", mtu=1400)) == 0
    assert (host.card["mtu"], host.card["addresses"]) == (1400, [OWN, "10.20.0.21/24"])
    assert machine.revert() == 0
    assert "mtu" not in host.card and host.routes == {("0.0.0.0/0", "10.20.0.1"), SERVICES}
    host.gateways = {"10.10.0.1"}
    assert host.command("reset") == 0
    assert machine.path(network.PERMANENT).read_text() == machine.path(paths.NETWORK).read_text()
    assert not Choices.read(machine.root).site and not list(machine.root.rglob("nodebake-choice.conf"))


def test_an_update_moves_a_machine_only_after_arrival(host: Host, machine: Machine) -> None:
    for site_number, code in ((30, ExitCode.NETWORK_CHANGE), (20, ExitCode.OK)):
        gateway = IPv4Address(f"10.{site_number}.0.1")
        assert machine.install(host.artifact("b", f"10.{site_number}.0.21/24", gateway=gateway, routes=())) == code
    assert host.card["addresses"] == [OWN, "10.20.0.21/24"]


def test_routes_stay_if_their_router_is_in_the_chosen_network(host: Host) -> None:
    assert host.command("10.10.0.77/24") == 0
    assert host.routes == {("10.50.0.0/16", "10.10.0.254"), SERVICES}


def test_dhcp_keeps_the_machines_address_and_a_route_to_the_services(host: Host, machine: Machine) -> None:
    host.gateways.add("192.168.10.254")
    assert machine.install(host.artifact("b", None, gateway=IPv4Address("192.168.10.254"), routes=())) == 0
    host.leases = ["10.20.0.100/24"]
    assert host.command("dhcp") == 0
    assert host.card["dhcp4"] and host.card["addresses"] == [OWN] and host.routes == {SERVICES}
    host.leases = []
    assert machine.install(host.artifact("c", None, gateway=None, routes=(), mtu=1400)) == 0, "it needs no lease"


@pytest.mark.parametrize(
    ("words", "leases", "code", "message"),
    [
        ("10.30.0.21/24 --gateway 10.30.0.1", [], ExitCode.NETWORK_CHANGE, "the gateway 10.30.0.1 does not answer"),
        ("dhcp", [], ExitCode.NETWORK_CHANGE, "no DHCP server answers"),
        ("dhcp", ["192.168.7.7/16"], ExitCode.NETWORK_CHANGE, "overlaps 192.168.10.0/24"),
        ("dhcp --gateway 10.20.0.1", [], ExitCode.USAGE, "Leave out --gateway"),
        ("reset --gateway 10.20.0.1", [], ExitCode.USAGE, "takes no other address"),
        ("10.20.0.21", [], ExitCode.USAGE, "with a prefix length"),
        ("fd00::1/64", [], ExitCode.USAGE, "with a prefix length"),
        ("10.20.0.255/24", [], ExitCode.USAGE, "not a host address"),
        ("10.20.0.21/24 --gateway 10.21.0.1", [], ExitCode.USAGE, "10.21.0.1 is not a host address"),
        ("10.20.0.21/24 --gateway 10.20.0.21", [], ExitCode.USAGE, "given twice"),
        ("10.20.0.21/24 --virtual-ip 10.20.0.9", [], ExitCode.USAGE, "needs a control plane"),
        ("192.168.10.77/25", [], ExitCode.USAGE, "overlaps 192.168.10.0/24"),
        ("10.20.0.21/9", [], ExitCode.USAGE, "overlaps 10.96.0.0/16"),
        ("10.244.0.21/24", [], ExitCode.USAGE, "overlaps 10.244.0.0/16"),
    ],
)
def test_a_mistake_changes_nothing(
    host: Host, words: str, leases: list[str], code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    host.leases = leases
    before = host.machine.state()
    assert host.command(words) == code
    assert message in capsys.readouterr().err
    assert host.machine.state() == before and not host.machine.path(network.TRIAL).exists()


@pytest.mark.parametrize("virtual_ip", ["192.168.10.12", "10.96.0.1", "127.0.0.1"])
def test_with_dhcp_the_virtual_ip_takes_no_address_from_the_cluster(host: Host, virtual_ip: str) -> None:
    variables = host.machine.path(paths.NODE_ENV).read_text().replace("worker", "control-plane")
    host.machine.write(paths.NODE_ENV, f"{variables}VIRTUAL_IP=10.10.0.9/24\n")
    host.leases = ["10.20.0.100/24"]
    assert host.command(f"dhcp --virtual-ip {virtual_ip}") == ExitCode.USAGE
    assert host.command("dhcp --virtual-ip 10.20.0.9") == ExitCode.OK


def test_first_boot_is_paused_but_an_update_is_not_disturbed(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.commands.clear()
    with generation_store.lock(host.machine.system, wait=False):
        assert host.command(MOVE) == ExitCode.FAILURE
    assert "an installation is running" in capsys.readouterr().err
    assert host.commands == [f"systemctl {verb} nodebake-first-boot.service" for verb in ("stop", "start --no-block")]


def test_a_machine_without_netplan_refuses(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.machine.path(network.PERMANENT).unlink()
    assert host.command(MOVE) == ExitCode.FAILURE
    assert "without netplan" in capsys.readouterr().err
