"""Run the checks of the network."""

from __future__ import annotations

import os
from collections.abc import Collection

from ...host.system import System
from . import firewall, flows, probes, settings, topology


def problems(system: System, unit_names: Collection[str]) -> list[str]:
    """Return the settings of this machine that are certain to break the cluster's connections, one line each."""
    network = topology.read(system)
    if network is None:
        return []
    problems = []
    try:
        problems += firewall.problems(system, flows.required(system, network, unit_names))
        if network.pods:
            problems += settings.problems(system, network, network.pods)
    except (OSError, ValueError) as error:  # an interface has just vanished, or a node file is damaged
        system.record_unreadable("the network's settings", str(error))
    return problems


def warnings(system: System) -> list[str]:
    """Probe some other machines, and look for doubtful settings of this machine. Return one line for each finding."""
    network = topology.read(system)
    if network is None or os.geteuid() != 0:
        return []
    lines = probes.check(network, probes.find_targets(system, network))
    if network.pods:
        lines += settings.warnings(system)
    return lines
