"""Start the copies as soon as an update or a rollback has finished, because all earlier backups are outdated then."""

from __future__ import annotations

from ..host import generations
from ..host.system import System, run

_UNIT = "nodebake-copies"
_POLL_S = 5


class AfterPlan:
    """Watches the generation record. If the service is already running, its timer starts it again."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._plan: int | None = None

    def reconcile(self) -> float:
        """Start the service if a plan has finished since the last call. Return the seconds until the next call."""
        plan = generations.completed_plan(self._system)
        is_new = plan and self._plan not in (None, plan)
        if is_new and self._system.exists(f"/etc/systemd/system/{_UNIT}.timer"):
            run(["systemctl", "--no-block", "start", f"{_UNIT}.service"])
        self._plan = plan
        return _POLL_S
