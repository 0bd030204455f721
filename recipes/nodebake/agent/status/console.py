"""Show this machine's name, addresses, versions and health above the login prompt of every console.

Everybody at a console can read the text, so it contains no secret.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from datetime import UTC, datetime

from nodebake.protocol import os_image, paths
from nodebake.protocol.machine import netplan
from nodebake.protocol.tables import table
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.versions import VERSIONS_FILE

from ..host.files import write_atomic
from ..host.identity import identity
from ..host.log import printable
from ..host.system import System, run

_MAX_PROBLEMS = 3  # the text fits on a screen of 25 lines
_MAX_LINE = 240  # characters
_OWN_LINK_KINDS = (None, "bond", "vlan")  # a network card has no kind. Other links may be the pod network's


class Console:
    """The text that agetty(8) prints before its prompt. Somebody who is logged in is not disturbed."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._shown: list[tuple[str, str]] = []

    def show(self, problems: list[str], *, is_installed: bool, waiting: str = "") -> None:
        """Print the text again if it has changed. `waiting` says why a new cluster starts no application."""
        if not is_installed:
            self._show("yellow", "installing", problems)
        elif problems:
            self._show("lightred", "not healthy", [waiting, *problems] if waiting else problems)
        elif waiting:
            self._show("yellow", "healthy, but waiting", [waiting])
        else:
            self._show("lightgreen", "healthy", [])

    def _show(self, colour: str, state: str, problems: list[str]) -> None:
        rows = _describe_machine(self._system)
        rows.append(("health", state))
        rows += [("problem", problem) for problem in problems[:_MAX_PROBLEMS]]
        if len(problems) > _MAX_PROBLEMS:
            rows.append(("", "To see all problems, log in and run: sudo nodebake status"))
        if rows == self._shown:
            return
        changed = ("last change", f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC")
        text = table([(label, printable(value, _MAX_LINE)) for label, value in [*rows, changed]], indent=2)
        text = text.replace("\\", "\\\\")  # agetty has escape sequences of its own
        text = re.sub(r"(?m)^(  health +)(.*)", rf"\1\\e{{{colour}}}\2\\e{{reset}}", text)
        write_atomic(self._system.path(paths.CONSOLE_TEXT), f"{text}\n\n", mode=0o644)
        run(["agetty", "--reload"])
        self._shown = rows


def announce(system: System, text: str) -> None:
    """Print one line on the system console of a machine whose login prompt is not Nodebake's. This never blocks."""
    with suppress(OSError):
        console = os.open(system.path("/dev/console"), os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_NONBLOCK)
        try:
            os.write(console, f"\r\nnodebake: {printable(text, 1000)}\r\n".encode())
        finally:
            os.close(console)


def _describe_machine(system: System) -> list[tuple[str, str]]:
    machine = identity(system)
    rows = [
        ("machine", f"{machine.node}, {machine.role} of cluster {machine.cluster}"),
        ("addresses", _addresses(system)),
        ("system", (system.text(os_image.VERSION_FILE) or "unknown").strip()),
        ("Kubernetes", _kubernetes_version(system)),
    ]
    if machine.generation is not None:
        rows.append(("generation", str(machine.generation)))
    return rows


def _addresses(system: System) -> str:
    """Return the addresses that the machine has now, which may differ from those in the cluster file."""
    try:
        links = json.loads(run(["ip", "-json", "-details", "address", "show"]).text)
        configured = netplan.devices(netplan.parse(system.text(paths.NETWORK)))
    except ValueError:
        return "unknown"
    addresses = [
        f"{address['local']} ({link['ifname']})"
        for link in links
        if link["ifname"] in configured or link.get("linkinfo", {}).get("info_kind") in _OWN_LINK_KINDS
        for address in link.get("addr_info", ())
        if address.get("scope") == "global"
    ]
    return ", ".join(addresses) or "none: check the network cable"


def _kubernetes_version(system: System) -> str:
    try:
        return (system.load(paths.VERSIONS, VERSIONS_FILE) or {}).get("kubernetes", "unknown")
    except UnreadableRecord:
        return "unknown"
