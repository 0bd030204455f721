"""The last rollout that this machine has received since it booted."""

from __future__ import annotations

from nodebake.protocol import paths
from nodebake.protocol.updates.rollout import ROLLOUT, Rollout

from .system import System

_FILE = ROLLOUT.at(paths.LAST_ROLLOUT, f"To receive the rollout again, run: sudo rm {paths.LAST_ROLLOUT}")


def read(system: System) -> Rollout | None:
    """Return the rollout, if there is one. Raise UnreadableRecord."""
    return system.load(paths.LAST_ROLLOUT, _FILE)
