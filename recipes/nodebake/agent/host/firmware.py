"""The variable that the installer leaves in the machine's firmware."""

from __future__ import annotations

import logging

from nodebake.protocol import paths

from .system import System, run

log = logging.getLogger(__name__)


def confirm_start(system: System) -> None:
    """Reset the installer's count of attempts to start this system. Otherwise several restarts look like a loop."""
    variable = system.path(paths.START_ATTEMPTS)
    if not variable.exists():
        return
    run(["chattr", "-i", str(variable)])  # Linux makes unknown variables immutable
    try:
        variable.unlink()
    except OSError as error:
        log.warning("cannot remove %s: %s. Put this machine's disk first in the boot order", variable, error.strerror)
