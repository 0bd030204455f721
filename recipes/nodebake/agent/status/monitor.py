"""Check this machine's health at intervals, once for all readers. A check takes 0.3 s of processor time."""

from __future__ import annotations

from nodebake.protocol import paths

from ..host.system import System
from ..volume_service import set_aside_expiry, volume_watch
from . import cluster_objects, health, rejected_token
from .console import Console, announce

# Seconds until the next check
_HEALTHY_S = 60
_UNHEALTHY_S = 20
_INSTALLING_S = 10


class HealthMonitor:
    """The result of the last health check. Other threads may read it.

    Args:
        system: This machine.
        console: Shows each result, or None.

    Attributes:
        problems: One line for each problem, or None before the first check.
    """

    def __init__(self, system: System, console: Console | None) -> None:
        self._system = system
        self._console = console
        self._announced = ""
        self.problems: list[str] | None = None

    def refresh(self) -> float:
        """Check the health, and return the seconds until the next call."""
        is_installed = bool(self._system.exists(paths.INSTALLED))
        problems = health.find_problems(self._system) if is_installed else ["the installation has not finished"]
        self.problems = problems + volume_watch.problems(self._system) + set_aside_expiry.problems(self._system)
        if self._console and is_installed:
            self._console.show(self.problems, is_installed=True, waiting=cluster_objects.waiting(self._system))
        elif self._console:  # first boot's messages may be hours old when somebody looks at the console
            problem = rejected_token.explain(self._system) or self._system.text(paths.BEHIND)
            self._console.show([problem] if problem else [], is_installed=False)
        elif is_installed:  # otherwise first boot's "is up and healthy" would be the console's last word
            waiting = cluster_objects.waiting(self._system)
            if waiting and waiting != self._announced:
                announce(self._system, waiting)
            self._announced = waiting
        if not is_installed:
            return _INSTALLING_S
        return _UNHEALTHY_S if self.problems else _HEALTHY_S
