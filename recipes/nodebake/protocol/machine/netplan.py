"""Read the mapping below `network:` in netplan's format (netplan(5), version 1.1)."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

Devices = dict[str, dict[str, Any]]  # ID -> settings. The ID of a virtual device is its name
GROUPS = ("bonds", "bridges")
VIRTUAL = (*GROUPS, "vlans", "tunnels", "vrfs", "dummy-devices", "virtual-ethernets")
KINDS = ("ethernets", "wifis", *VIRTUAL)
AUTOMATIC_CARD = "auto"  # the ID of the card that the installer chooses
DEFAULT_MTU = 1500  # bytes
DEFAULT_ROUTE = ("default", "0.0.0.0/0")
# systemd-networkd changes these settings on an existing device.
_IP_SETTINGS = re.compile(r"addresses|routes|routing-policy|nameservers|dhcp.*|accept-ra|link-local|optional|critical")


def parse(text: str | None) -> dict[str, Any]:
    """Return the mapping in a file like paths.NETWORK, or raise ValueError. A missing file has no devices."""
    return dict(json.loads(text or "{}").get("network", {}))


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


def gateway(network: Mapping[str, Any]) -> str | None:
    """Return the router of the preferred default route for IPv4."""
    routes = [route for device in devices(network).values() for route in device.get("routes", ())]
    routes.sort(key=lambda route: ("table" in route, int(route.get("metric", 0))))
    routers = [str(route.get("via")) for route in routes if route.get("to") in DEFAULT_ROUTE]
    return next((router for router in routers if "." in router), None)


def link_settings(device: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that a device gets when it is created."""
    return {key: value for key, value in device.items() if not _IP_SETTINGS.fullmatch(key)}


def outdated(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the virtual devices that a change removes, or has to create again."""
    after = {name: link_settings(device) for name, device in devices(new).items()}
    changed = {name for name, device in devices(old).items() if link_settings(device) != after.get(name)}
    # A VLAN inherits settings from its link when it is created.
    return [name for name, device in devices(old, VIRTUAL).items() if changed & {name, device.get("link")}]


def renamed_mac(device: Mapping[str, Any]) -> str:
    """Return the MAC address of a card that is renamed, or "". cloud-init fails on a machine without that card."""
    return str(device.get("match", {}).get("macaddress", "")).lower() if "set-name" in device else ""


def is_on(device: Mapping[str, Any], key: str) -> bool:
    """Return whether a boolean setting is true, in any of netplan's spellings."""
    return str(device.get(key)).lower() in ("true", "yes", "on", "y")
