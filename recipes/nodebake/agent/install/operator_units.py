"""Enable the systemd units of operatingSystem.units, and disable those that have left the list.

The machine's health does not depend on these units, so failures are warnings. Each function can be repeated.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

from nodebake.protocol import paths

from ..host import files
from ..host.system import System, run
from .store.layers import UNIT_FOLDER

log = logging.getLogger(__name__)


def listed(node_files: System) -> set[str]:
    """Return the names in operatingSystem.units."""
    return set((node_files.text(paths.OPERATOR_UNITS) or "").split())


def disable_removed(system: System, node_files: System) -> None:
    """Disable and stop the units that the new node files lack. Call it while their ExecStop programs still exist."""
    if removed := _managed(system) - listed(node_files):
        for unit in removed:
            _remove_links(system, unit)
        _systemctl("stop", *sorted(removed))
        files.sync(system)
        _record(system, _managed(system) - removed)


def enable(system: System, restarted: Collection[str]) -> None:
    """Enable and start the listed units, and restart those in `restarted`, even if they have failed or ended."""
    for unit in sorted(listed(system)):
        if run(["systemctl", "is-enabled", unit]).text.strip() != "enabled":
            _record(system, {*_managed(system), unit})
        elif unit not in restarted:
            continue
        if unit in _managed(system):
            _remove_links(system, unit)  # its [Install] section may have changed
            _systemctl("enable", unit)
        run(["systemctl", "reset-failed", unit])  # resets the start limit; fails for a unit that is not loaded
        _systemctl("restart", "--no-block", unit)


def _remove_links(system: System, unit: str) -> None:
    """Disable one unit. `systemctl disable` follows Also=, even to units that the operating system has enabled."""
    for link in system.path(UNIT_FOLDER).glob(f"*/{unit}"):
        if link.is_symlink():
            link.unlink()


def _managed(system: System) -> set[str]:
    return set((system.text(paths.MANAGED_UNITS) or "").split())


def _record(system: System, units: set[str]) -> None:
    files.write_atomic(system.path(paths.MANAGED_UNITS), "".join(f"{unit}\n" for unit in sorted(units)))


def _systemctl(*arguments: str) -> None:
    result = run(["systemctl", *arguments], seconds=120, errors=True)
    if result.code != 0:
        log.warning("WARNING: systemctl %s failed: %s", " ".join(arguments), result.error or result.text.strip())
