"""Describe the cluster's target, and this machine's position relative to it."""

from __future__ import annotations

import json

from nodebake.protocol import paths
from nodebake.protocol.rollout import Rollout, RolloutState
from nodebake.protocol.target import ClusterTarget, Position

from ..host import generations, slots
from ..host.system import System


def state(system: System) -> tuple[str, list[str]]:
    """Return a line for `nodebake status`, or "" if the machine knows no target, and warnings."""
    target = generations.record(system).target
    if target is None:
        return "", []
    position, reason = json.loads(system.text(paths.POSITION) or "null") or (Position.UNKNOWN, "")
    warnings = [f"this machine is {position}: {reason}"] if reason else []
    if target.is_restored and system.exists(paths.INVENTORY):
        warnings.append(
            "etcd was restored, so objects and Helm releases wait for a plan. To deploy those of the control"
            " planes, run `sudo nodebake update reapply`; to undo the last update, `update rollback`"
        )
    if position == Position.AT_TARGET and not target.build.bundle and slots.running(system):
        position += " (OS not compared)"  # only a bundle names the operating system
    return f"generation {target.build.number}; this machine: {position}", warnings


def pause_warnings(system: System) -> list[str]:
    """Return a line if the last rollout that this machine has received is paused."""
    try:
        rollout = Rollout.parse(json.loads(system.text(paths.LAST_ROLLOUT) or ""))
    except (ValueError, KeyError, TypeError):
        return []
    return [f"{rollout.title}: {rollout.pause_reason}"] if rollout.state == RolloutState.PAUSED else []


def finished_generation(target: ClusterTarget | None) -> int | None:
    """Return the number for `doit update since=N`, if an update or a rollback has finished.

    An installation does not count, because its machines may come from ISOs of different generations.
    """
    if target and target.is_finished and (target.build.bundle or target.is_rollback):
        return target.build.number
    return None


def next_bundle_advice(since: int | None) -> list[str]:
    """Return the line that the operator carries to the build host, for a result of finished_generation()."""
    return [f"Carry back to the build host: doit update since={since}"] if since else []
