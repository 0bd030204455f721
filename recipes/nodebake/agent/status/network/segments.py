"""Run the installer's network check on a machine that has its addresses."""

from __future__ import annotations

import os
import re
from collections import defaultdict

from nodebake.protocol import paths
from nodebake.protocol.artifacts.installer_settings import Neighbours
from nodebake.protocol.machine import interfaces, netplan
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.machine.neighbours import Finding, Segment

from ...host import identity
from ...host.system import System
from ...kube import api_servers
from . import kernel

_HOLDERS = "/etc/nodebake/keepalived-addresses.conf"


def check(system: System, node_files: System) -> list[Finding]:
    """Return what is wrong behind the interfaces that have an address of the cluster file. Only root can ask."""
    if os.geteuid() != 0:
        return []
    variables = identity.environment(node_files)
    site = Choices.read(system.root).site
    virtual_ip = variables.get("VIRTUAL_IP", "").partition("/")[0]
    try:
        network = netplan.parse(node_files.text(paths.APPLIED_NETWORK) or node_files.text(paths.NETWORK))
        neighbours = Neighbours(
            gateway=netplan.gateway(network) or "",
            control_planes=[server.host for server in api_servers.listed(node_files.text(paths.API_SERVERS) or "")],
            virtual_ip=virtual_ip and ((site and site.virtual_ip) or virtual_ip),
            holders=re.findall(r"^ +([\d.]+)$", node_files.text(_HOLDERS) or "", re.MULTILINE),
        )
        static = {str(text) for device in netplan.devices(network).values() for text in device.get("addresses", ())}
        addresses = defaultdict(list)
        for entry in kernel.addresses():
            is_listed = str(entry.address) in static or str(entry.address.ip) == variables.get("NODE_IP")
            if is_listed and entry.interface != kernel.LOOPBACK:
                addresses[entry.interface].append(str(entry.address))
        return [
            finding
            for interface, own in addresses.items()
            for finding in Segment(own, neighbours).check(interface, _linked_cards(system))
        ]
    except (OSError, ValueError) as error:
        system.record_unreadable("the network", str(error))
        return []


def _linked_cards(system: System) -> list[str]:
    return [card.name for card in interfaces.scan(system.root, bring_up=False) if card.has_link and not card.is_usb]
