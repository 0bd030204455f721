"""Merge the operator's netplan settings, and find the mistakes that netplan itself accepts."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from nodebake.builder.clusterfile import fields, spellings
from nodebake.builder.clusterfile.locations import Document
from nodebake.builder.clusterfile.schema import ClusterFile, MachineEntry
from nodebake.builder.model.cluster import DEFAULT_CARD, Network
from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.model.settings import merge
from nodebake.builder.util.portable_yaml import AmbiguousScalar
from nodebake.protocol.machine import netplan

# The settings of a device that Nodebake reads before netplan has checked them
_TYPES: Final = {"addresses": list, "interfaces": list, "routes": list, "match": dict, "nameservers": dict, "mtu": int}
_TYPE_NAMES: Final = {list: "a list", dict: "a mapping", int: "a number", str: "a string"}


def merged(spec: ClusterFile, entry: MachineEntry) -> dict[str, Any]:
    """Return the settings of a node or pool, merged into those of the cluster. `null` removes a key."""
    return dict(_plain(merge(spec.machine_network.netplan, entry.machine_network.netplan)))


def _plain(value: Any, key: str = "") -> Any:
    if key == "macaddress" and not re.fullmatch("..(:..)+", text := str(spellings.as_written(value))):
        with suppress(fields.Malformed):  # netplan also takes words such as permanent, and reports the rest
            return fields.mac(text)
    if isinstance(value, dict):
        items = [(name, item) for name, item in value.items() if getattr(item, "raw", None) not in ("null", "~")]
        return {name: _plain(item, name) for name, item in items}
    if isinstance(value, list):
        return [_plain(item) for item in value]
    return value.raw if isinstance(value, AmbiguousScalar) else value  # netplan reads every scalar as text


def origin(document: Document, entry: Loc, path: Loc) -> Loc:
    """Return where the operator wrote a merged value: in the node or pool at `entry`, or else for the cluster."""
    key = ("machineNetwork", "netplan", *path)
    owner = max(entry, (), key=lambda owner: len(document.root.path((*owner, *key))) - len(owner))
    return (*owner, *key)


def unusable(value: Any, path: Loc = ()) -> Iterator[Finding]:
    """Yield errors that forbid reading the merged settings any further. Their places are paths for origin()."""
    key = path[-1] if path else ""
    expected = _TYPES.get(str(key)) if len(path) == 3 else None
    if path and path[0] in netplan.KINDS and (len(path) < 3 or path[2:-1] == ("routes",)):
        expected = dict
    elif path[2:] in (("match", "name"), ("match", "macaddress"), ("link",), ("set-name",)):
        expected = str
    elif path == ("version",):
        expected = int
    if path == ("network",):
        yield Finding("netplan must not have the key network", "Write its content directly under netplan.", path)
    elif expected and not isinstance(value, expected):
        yield Finding(f"the value must be {_TYPE_NAMES[expected]}", "Follow the manual page netplan(5).", path)
    elif key == "openvswitch" or (key == "renderer" and value == "NetworkManager"):
        yield Finding("machines configure their network only with systemd-networkd", f"Remove {key}.", path)
    elif isinstance(value, dict | list):
        for step, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from unusable(item, (*path, step))
    elif len(path) > 2 and _is_secret(str(key), str(value)):
        remedy = "Use a key file on the machine, and write its absolute path."
        yield Finding(f"{key} is a secret, but network settings are stored unencrypted", remedy, path)


def _is_secret(key: str, value: str) -> bool:
    is_wireguard_key = key in ("key", "private", "shared") and value.endswith("=")  # 32 bytes in base64
    return key.endswith("password") or is_wireguard_key


def findings(network: Network) -> Iterator[Finding]:
    """Yield the mistakes in the devices of a machine's first network. Their places are paths for origin()."""
    config = network.netplan
    devices = netplan.devices(config)
    yield from _check_uplink(config, network.device)
    mtus = dict.fromkeys(netplan.stack(config, network.device), network.mtu)
    mtus |= {name: device["mtu"] for name, device in devices.items() if "mtu" in device}
    for name, vlan in config.get("vlans", {}).items():
        link = str(vlan.get("link"))
        limit = mtus.get(link) or netplan.DEFAULT_MTU
        if link in devices and (mtus.get(name) or 0) > limit:
            problem = f"the VLAN {name} cannot have a larger mtu than {link}, which has {limit}"
            yield Finding(problem, f"Lower this mtu, or set that of {link}.", ("vlans", name, "mtu"))
    for kind in netplan.KINDS:
        for name, device in config.get(kind, {}).items():
            try:
                fields.link_name(device.get("set-name", DEFAULT_CARD if "match" in device else name))
            except fields.Malformed as error:
                yield Finding(error.problem, error.remedy, (kind, name), key=True)


def _check_uplink(config: Mapping[str, Any], top: str) -> Iterator[Finding]:
    """Find settings that could leave a new machine without its address. A bond or bridge needs only one card."""
    stack = netplan.stack(config, top)
    cards = [name for name in stack if name in config.get("ethernets", {})]
    spare_cards = cards if any("activation-mode" not in stack[name] for name in cards) else []
    for kind in netplan.KINDS:
        for name, device in config.get(kind, {}).items():
            if "activation-mode" in device and name in stack and name not in spare_cards:
                problem = f"{name} would stay down, but the machine's address needs that device"
                yield Finding(problem, "Remove activation-mode.", (kind, name, "activation-mode"))
            if netplan.is_on(device, "optional") and (cards == [name] or netplan.renamed_mac(device)):
                # The installer does not look for an optional card. cloud-init fails if a card to rename is missing.
                problem = f"{name} cannot be optional: without that interface, the machine gets no network"
                remedy = "Remove optional." if cards == [name] else "Remove set-name or optional."
                yield Finding(problem, remedy, (kind, name, "optional"))


def unique_values(config: Mapping[str, Any]) -> Iterator[tuple[str, Loc]]:
    """Yield the IP and MAC addresses that no other machine may have, each with its path for origin()."""
    for kind in ("ethernets", "bonds", "bridges", "vlans"):
        for name, device in config.get(kind, {}).items():
            if name == "lo" or (kind == "bridges" and not device.get("interfaces")):
                continue  # no other machine sees this device
            for at, address in enumerate(device.get("addresses", ())):
                yield str(address).partition("/")[0], (kind, name, "addresses", at)
            for owner, path in ((device, (kind, name)), (device.get("match", {}), (kind, name, "match"))):
                if ":" in str(owner.get("macaddress")):
                    yield str(owner["macaddress"]).lower(), (*path, "macaddress")
