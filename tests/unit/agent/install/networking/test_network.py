"""Change the network with a replacement of netplan, in which the VLAN 99 leads nowhere."""

import json
from ipaddress import IPv4Address
from typing import Any
from unittest.mock import Mock, patch

import pytest

from nodebake.agent.host.system import CommandResult
from nodebake.agent.install.artifact import Artifact
from nodebake.agent.install.networking import ipv6, network, network_devices
from nodebake.agent.install.store import generation_store
from nodebake.builder.render.network import node_file
from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode
from tests.support import samples
from tests.support.machines.machine import Killed, Machine


class Host:
    """The network of a machine that was installed with the VLAN 20."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.vlans = {"vlan20"}
        self.in_use = "vlan20"
        self.restarted: dict[str, str] = {}  # unit -> the VLAN that was in use at its last restart

    def artifact(self, vlan: int, **changes: Any) -> Artifact:
        node = samples.ha().workers[0]
        config = {"ethernets": {"nic0": {}}, "vlans": {f"vlan{vlan}": {"id": vlan, "link": "nic0"}}}
        settings = node.network._replace(device=f"vlan{vlan}", netplan_json=json.dumps(config), **changes)
        file = node_file(samples.ha(), node._replace(network=settings))
        files = {file.path: (file.data or b"").decode(), paths.API_SERVERS: "control-1 192.168.10.11\n"}
        return self.machine.artifact("a", files)

    def run(self, command: list[str], **options: object) -> CommandResult:
        if command == ["netplan", "apply"]:
            text = self.machine.system.text(network.TRIAL) or self.machine.system.text(network.PERMANENT) or ""
            [self.in_use] = json.loads(text)["network"]["vlans"]
            self.vlans.add(self.in_use)
        elif "--no-block" in command:
            self.restarted[command[-1]] = self.in_use
        elif "delete" in command:
            self.vlans.remove(command[-1])
        elif "address" in command:
            return CommandResult(command[-1], 0)
        return CommandResult("", 0)


@pytest.fixture
def host(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(machine)
    monkeypatch.setattr(network, "run", host.run)
    monkeypatch.setattr(network_devices, "run", host.run)
    monkeypatch.setattr(network, "_answers", lambda server: host.in_use != "vlan99")
    monkeypatch.setattr(network, "is_neighbour", lambda system, address: False)
    monkeypatch.setattr(network, "time", Mock())
    machine.write(network.PERMANENT, "")
    assert machine.install(host.artifact(20)) == 0
    assert "ManageForeignRoutes=no" in machine.path(network.NETWORKD_SETTINGS).read_text()
    machine.write(network.PERMANENT, machine.path(paths.NETWORK).read_text())
    return host


def test_a_change_is_kept_until_a_failed_update_restores_its_snapshot(host: Host, machine: Machine) -> None:
    generation_store.hold(machine.system)
    assert machine.install(host.artifact(30)) == 0
    assert host.vlans == {"vlan30"} and "vlan30" in machine.path(network.PERMANENT).read_text()
    assert not machine.path(network.TRIAL).exists()
    assert machine.revert() == 0
    assert host.vlans == {"vlan20"} and "vlan20" in machine.path(network.PERMANENT).read_text()


@pytest.mark.parametrize("changes", [{"vlan": 99}, {"vlan": 20, "gateway": IPv4Address("192.168.10.1")}])
def test_a_change_that_cuts_the_machine_off_is_undone(host: Host, machine: Machine, changes: dict[str, Any]) -> None:
    before = machine.state()
    assert machine.install(host.artifact(**changes)) == ExitCode.NETWORK_CHANGE
    assert host.vlans == {"vlan20"} and machine.state() == before
    assert not machine.path(network.TRIAL).exists()


def test_only_a_new_ipv6_problem_undoes_a_change(host: Host, machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ipv6, "problem", lambda system, config: "lost" if "vlan30" in config["vlans"] else None)
    assert machine.install(host.artifact(30)) == ExitCode.NETWORK_CHANGE
    monkeypatch.setattr(ipv6, "problem", lambda system, config: "lost")
    assert machine.install(host.artifact(30)) == 0


def test_ipv6_routes_are_restored_last_and_only_with_dual_stack(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network_devices, "_interfaces", lambda system, config: [("a", "a"), ("b", "b")])
    monkeypatch.setattr(network_devices, "run", lambda command: CommandResult(f"{command[1]} via {command[-1]}", 0))
    assert network_devices.foreign_routes(machine.system, {}) == ["-4 via a", "-4 via b"]
    machine.write(paths.NODE_ENV, "NODE_IP6=fd00::5\n")
    assert network_devices.foreign_routes(machine.system, {}) == ["-4 via a", "-4 via b", "-6 via a", "-6 via b"]


def test_daemons_that_have_lost_their_device_in_a_trial_are_restarted(host: Host, machine: Machine) -> None:
    assert machine.install(host.artifact(99)) == ExitCode.NETWORK_CHANGE
    assert host.restarted == {"flanneld.service": "vlan20", "api-vip.service": "vlan20"}


def test_the_rollback_ends_an_interrupted_trial(host: Host, machine: Machine) -> None:
    generation_store.hold(machine.system)
    with patch.object(network, "time", Mock(sleep=Mock(side_effect=Killed))), pytest.raises(Killed):
        network.apply(machine.system, host.artifact(99))
    assert host.in_use == "vlan99" and "vlan20" in machine.path(network.PERMANENT).read_text()
    assert machine.revert() == 0
    assert host.vlans == {"vlan20"}


def test_the_files_are_restored_even_if_the_old_network_is_gone(
    host: Host, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    generation_store.hold(machine.system)
    installed = machine.path(paths.INSTALLED).read_text()
    assert machine.install(host.artifact(30)) == 0
    monkeypatch.setattr(network, "_answers", lambda server: host.in_use == "vlan30")
    assert machine.revert() == 0
    assert host.vlans == {"vlan30"} and machine.path(paths.INSTALLED).read_text() == installed


def test_another_vlan_is_refused_if_nobody_can_answer(
    host: Host, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "_answers", lambda server: False)
    assert machine.install(host.artifact(99)) == ExitCode.NETWORK_CHANGE
    assert host.vlans == {"vlan20"}
    assert machine.install(host.artifact(20, mtu=1400)) == 0


def test_a_machine_without_netplan_refuses_only_a_change(host: Host, machine: Machine) -> None:
    machine.path(network.PERMANENT).unlink()
    assert machine.install(host.artifact(30)) == ExitCode.NETWORK_CHANGE
    assert machine.install(host.artifact(20, mtu=None)) == 0
