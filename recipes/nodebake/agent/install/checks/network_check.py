"""Ask the network before a new machine is changed. With the machine's own Linux or a disk image, no installer has."""

from __future__ import annotations

import logging

from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.choices import IGNORE_NETWORK, Choices
from nodebake.protocol.machine.neighbours import Fault

from ...host.system import System
from ...status.network import segments
from .preflight import unmet

log = logging.getLogger(__name__)


def check(system: System, node_files: System) -> None:
    """Raise InstallError if an answer from the network proves a mistake that the operator has not chosen to ignore."""
    for finding in segments.check(system, node_files):
        if finding.fault is not Fault.NO_ANSWER and not Choices.read(system.root).ignores_network:
            remedy = f"{finding.remedy}. To install anyway: sudo touch /{IGNORE_NETWORK}"
            raise unmet(ExitCode.NETWORK_FAULT, finding.problem, remedy)
        log.warning("WARNING: %s", finding)
