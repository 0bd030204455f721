"""Ask the network before a disk is written. The machine takes no address for that."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache
from pathlib import Path
from typing import Any

from nodebake.installer.programs import run
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.machine import netplan
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.machine.interfaces import NEGOTIATION_SECONDS, Interface, scan
from nodebake.protocol.machine.neighbours import Fault, Finding, Segment

_NO_ADDRESSES = {"link-local": [], "accept-ra": False}


def check(settings: Settings, cards: Sequence[Interface], choices: Choices) -> list[tuple[str, Finding]]:
    """Return the findings, each with the netplan ID of its interface."""
    if _needs_networkd(settings.network):
        files = netplan_files(_without_addresses(settings.network), Choices(choices.interfaces))
        try:
            _create_devices(tuple(files.items()))
        except OSError as error:
            return [("", Finding(Fault.NO_ANSWER, f"cannot check the network: {error}", "first boot checks it"))]
    linked = [card.name for card in cards if card.has_link and not card.is_usb]
    return [
        (identifier, finding)
        for identifier, name in _names(settings, cards, choices).items()
        for finding in Segment(settings.addresses[identifier], settings.neighbours).check(name, linked)
    ]


def wait_for_links(settings: Settings, choices: Choices) -> None:
    """Give the links time to return. A new MTU or a bond resets the network adapter."""
    if _needs_networkd(settings.network):
        cards = scan(Path("/"), bring_up=False)
        options = [f"--interface={name}:carrier" for name in _names(settings, cards, choices).values()]
        with suppress(OSError):
            run("/usr/lib/systemd/systemd-networkd-wait-online", f"--timeout={NEGOTIATION_SECONDS}", *options)


def netplan_files(network: Mapping[str, Any], choices: Choices) -> dict[str, bytes]:
    """Return path below the root directory -> content, for start()."""
    network = deepcopy(network)
    for ethernet in network.get("ethernets", {}).values():
        ethernet.pop("set-name", None)  # udev has already named the interfaces
    return choices.files() | {"etc/netplan/installer.yaml": json.dumps({"network": network}).encode()}


def start(files: Mapping[str, bytes], *units: str) -> None:
    """Write files, and restart systemd-networkd and further units, or raise OSError."""
    for name, content in files.items():
        Path("/", name).parent.mkdir(parents=True, exist_ok=True)
        Path("/", name).write_bytes(content)
    run("systemd-sysusers")
    run("/usr/libexec/netplan/generate")
    run("systemctl", "restart", "systemd-networkd", *units)


@lru_cache(maxsize=1)  # a restart would interrupt LACP, and the queries to the time servers
def _create_devices(files: tuple[tuple[str, bytes], ...]) -> None:
    start(dict(files))


def _needs_networkd(network: Mapping[str, Any]) -> bool:
    has_mtu = any("mtu" in device for device in netplan.devices(network).values())
    return has_mtu or bool(netplan.devices(network, netplan.VIRTUAL))


def _without_addresses(network: Mapping[str, Any]) -> dict[str, Any]:
    return {
        kind: {name: netplan.link_settings(device) | _NO_ADDRESSES for name, device in network[kind].items()}
        for kind in netplan.KINDS
        if kind in network
    }


def _names(settings: Settings, cards: Sequence[Interface], choices: Choices) -> dict[str, str]:
    """Return netplan ID -> the kernel's name, for the interfaces that get an address."""
    tunnels = settings.network.get("tunnels", {})  # they carry nothing while the machine has no address
    names = {identifier: identifier for identifier in settings.addresses if identifier not in tunnels}
    for identifier in names.keys() & settings.network["ethernets"]:
        match = settings.network["ethernets"][identifier].get("match", {"name": identifier})
        selector = choices.interfaces.get(identifier)
        selected = [card for card in cards if (card.is_selected(selector) if selector else card.matches(match))]
        if selected:
            names[identifier] = max(selected, key=lambda card: card.has_link).name
    return names
