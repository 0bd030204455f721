"""Run the checks of the network."""

from __future__ import annotations

import os

from nodebake.protocol.machine import ports

from ...host.system import System
from . import probes, settings, topology


def problems(system: System) -> list[str]:
    """Return the settings of this machine that are certain to break the pod network, one line each."""
    network = topology.read(system)
    if network is None or network.pods is None:
        return []
    try:
        return settings.problems(system, network, network.pods)
    except (OSError, ValueError) as error:  # an interface has just vanished
        system.record_unreadable("the network settings", str(error))
        return []


def blocked_ports(system: System) -> list[str]:
    """Probe the control planes and etcd machines, without the API. Return one line for each blocked port."""
    network = topology.read(system)
    if network is None:
        return []
    return probes.check_ports(
        {
            ports.API: [] if network.role == "etcd" else network.control_planes,
            ports.CONTENT: network.control_planes,
            ports.ETCD_CLIENTS: network.etcd_members,
            ports.ETCD_PEERS: network.etcd_members,
            ports.ETCD_STATE: network.etcd_members,
        }
    )


def warnings(system: System) -> list[str]:
    """Probe some other machines, and look for doubtful settings of this machine. Return one line for each finding."""
    network = topology.read(system)
    if network is None or os.geteuid() != 0:
        return []
    lines = probes.check(network, probes.find_peers(system, network))
    if network.pods:
        lines += settings.warnings(system)
    return lines
