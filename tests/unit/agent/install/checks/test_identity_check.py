"""First boot on a machine that no installer has checked, as with a disk image."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install.checks import identity_check
from nodebake.agent.status import collect, terminal
from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.machine import interfaces
from nodebake.protocol.machine.choices import Choices

WIRED = interfaces.Interface("enp0s4", "52:54:00:00:00:04", True, "igb")


def machine(root: Path, monkeypatch: pytest.MonkeyPatch, interface: str) -> System:
    monkeypatch.setattr(interfaces, "scan", Mock(return_value=[WIRED]))
    monkeypatch.setattr(identity_check, "time", Mock())
    monkeypatch.setattr(identity_check, "run", Mock())
    system = System(root)
    write_atomic(system.path(paths.NETWORK), json.dumps({"network": {"ethernets": {interface: {}}}}))
    write_atomic(system.path("/etc/nodebake/node.env"), "NODE_IP=10.0.0.5\n")
    return system


def test_a_missing_address_names_the_interfaces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = machine(tmp_path, monkeypatch, "eno1")
    with pytest.raises(InstallError, match=f"expected: eno1\n  found: +{WIRED}\n  the interface eno1 is missing"):
        identity_check.check(system, system)


def test_the_default_is_chosen_once_and_status_shows_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = machine(tmp_path, monkeypatch, "auto")
    identity_check.choose_default_interface(system, system)
    monkeypatch.setattr(interfaces, "scan", Mock(return_value=[WIRED._replace(name="enp0s5")]))
    identity_check.choose_default_interface(system, system)
    assert f"interface auto: {WIRED.name}" in "\n".join(terminal.lines(collect.gather(system), colour=False))


def test_only_confirmed_differences_of_the_hardware_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = machine(tmp_path, monkeypatch, "eno1")
    write_atomic(system.path(paths.NODE_ENV), f"MACS={WIRED.mac}\nSERIAL='CZ 01'\n")
    confirmed: list[str] = []
    for value in (WIRED.mac, "CZ 01"):
        with pytest.raises(InstallError, match=f"echo '{value}'"):
            identity_check.check(system, system)
        confirmed.append(value)
        for name, content in Choices(replaced=confirmed).files().items():
            write_atomic(system.path(name), content)
    identity_check.check(system, system)


def test_a_duplicate_ipv6_address_stops_the_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = machine(tmp_path, monkeypatch, "eno1")
    write_atomic(system.path(paths.NODE_ENV), "NODE_IP6=fd00::5\n")
    write_atomic(system.path("/proc/net/if_inet6"), f"fd{5:030} 02 40 00 80 eno1\n")
    identity_check.check(system, system)
    write_atomic(system.path("/proc/net/if_inet6"), f"fd{5:030} 02 40 00 c8 eno1\n")
    with pytest.raises(InstallError, match="does not have the address fd00::5"):
        identity_check.check(system, system)
