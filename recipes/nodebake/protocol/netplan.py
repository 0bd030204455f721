"""Read the mapping below `network:` in netplan's format (netplan(5), version 1.1)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

Devices = dict[str, dict[str, Any]]  # ID -> settings. The ID of a virtual device is its name
VIRTUAL = ("bonds", "bridges", "vlans", "tunnels", "vrfs", "dummy-devices", "virtual-ethernets")
KINDS = ("ethernets", "wifis", *VIRTUAL)
AUTOMATIC_CARD = "auto"  # the ID of the card that the installer chooses
DEFAULT_MTU = 1500  # bytes
DEFAULT_ROUTE = ("default", "0.0.0.0/0")


def devices(network: Mapping[str, Any], kinds: Sequence[str] = KINDS) -> Devices:
    """Return the devices of these kinds. Their settings are not copied."""
    return {name: device for kind in kinds for name, device in network.get(kind, {}).items()}


def stack(network: Mapping[str, Any], top: str) -> Devices:
    """Return a device and all devices that carry its packets, from the top down. Undefined devices are left out."""
    remaining = devices(network)
    reached = {}
    names = [top]
    while names:
        name = names.pop(0)
        if name in remaining:
            device = reached[name] = remaining.pop(name)
            names += map(str, [*device.get("interfaces", ()), device.get("link", "")])
    return reached


def is_on(device: Mapping[str, Any], key: str) -> bool:
    """Return whether a boolean setting is true, in any of netplan's spellings."""
    return str(device.get(key)).lower() in ("true", "yes", "on", "y")
