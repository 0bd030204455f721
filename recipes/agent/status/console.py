"""Show this machine's name, addresses, versions and health above the login prompt of every console.

Everybody at a console can read the text, so it contains no secret.
"""

from __future__ import annotations

import json
import textwrap
from datetime import UTC, datetime

from ..host import generations
from ..host.files import write_atomic
from ..host.identity import identity
from ..host.log import printable
from ..host.system import System, run
from ..protocol import os_image, paths
from . import health

# Seconds until the next check. A health check takes 0.3 s of processor time, and is left out during an installation.
_HEALTHY_S = 60
_UNHEALTHY_S = 20
_INSTALLING_S = 10
# The text fits on a screen of 80 columns and 25 lines.
_WIDTH = 79
_MAX_PROBLEMS = 3
_OWN_LINK_KINDS = (None, "bond", "vlan")  # a network card has no kind. Other links belong to the pod network


class Console:
    """The text that agetty(8) prints before its prompt. Somebody who is logged in is not disturbed."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._shown: list[str] = []

    def refresh(self) -> float:
        """Print the text again if it has changed. Return the seconds until the next call."""
        if not self._system.exists(paths.INSTALLED):
            self._show("yellow", "installing", [])
            return _INSTALLING_S
        if problems := health.find_problems(self._system):
            self._show("lightred", "not healthy", problems)
            return _UNHEALTHY_S
        self._show("lightgreen", "healthy", [])
        return _HEALTHY_S

    def _show(self, colour: str, state: str, problems: list[str]) -> None:
        lines = _describe_machine(self._system)
        lines.append(_row("health", state).replace(state, rf"\e{{{colour}}}{state}\e{{reset}}"))
        lines += [_row("problem", problem) for problem in problems[:_MAX_PROBLEMS]]
        if len(problems) > _MAX_PROBLEMS:
            lines.append(_row("", "To see all problems, log in and run: sudo nodebake status"))
        if lines == self._shown:
            return
        changed = _row("last change", f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC")
        write_atomic(self._system.path(paths.CONSOLE_TEXT), "\n".join([*lines, changed, "\n"]), mode=0o644)
        run(["agetty", "--reload"])
        self._shown = lines


def _describe_machine(system: System) -> list[str]:
    machine = identity(system)
    lines = [
        _row("machine", f"{machine.node}, {machine.role} of cluster {machine.cluster}"),
        _row("addresses", _addresses()),
        _row("system", (system.text(os_image.VERSION_FILE) or "unknown").strip()),
        _row("Kubernetes", _kubernetes_version(system)),
    ]
    if machine.generation is not None:
        lines.append(_row("generation", str(machine.generation)))
    elif highest := generations.highest(system):  # the node files of a worker have no generation
        lines.append(_row("generation", f"{highest.number} (the highest that this machine has had)"))
    return lines


def _addresses() -> str:
    """Return the addresses that the machine has now, which may differ from those in the cluster file."""
    try:
        links = json.loads(run(["ip", "-json", "-details", "address", "show"]).text)
    except ValueError:
        return "unknown"
    addresses = [
        f"{address['local']} ({link['ifname']})"
        for link in links
        if link.get("linkinfo", {}).get("info_kind") in _OWN_LINK_KINDS
        for address in link.get("addr_info", ())
        if address.get("scope") == "global"
    ]
    return ", ".join(addresses) or "none: check the network cable"


def _kubernetes_version(system: System) -> str:
    try:
        return str(json.loads(system.text(paths.VERSIONS) or "")["kubernetes"])
    except (ValueError, KeyError, TypeError):
        return "unknown"


def _row(label: str, text: str) -> str:
    """Return a label and an untrusted text, without the escape sequences of terminals and of agetty."""
    start = f"  {label:13}"
    row = textwrap.fill(
        printable(text), _WIDTH, initial_indent=start, subsequent_indent=" " * len(start), break_on_hyphens=False
    )
    return row.replace("\\", "\\\\")
