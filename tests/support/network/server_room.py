"""Run the installer's checks in a network namespace, whose veth devices stand for network adapters."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from nodebake.builder.artifacts.seed import installer_settings
from nodebake.installer import main
from nodebake.installer.console import explain
from nodebake.installer.disks import Content, Disk
from nodebake.installer.machine import Machine
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.machine.interfaces import Interface
from tests.support.builder import artifacts
from tests.support.builder.cluster_files import load


class Verdict(NamedTuple):
    stops: list[str]
    warnings: list[str]
    interfaces: Mapping[str, str]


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
