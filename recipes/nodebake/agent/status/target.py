"""Describe the cluster's target, and this machine's position relative to it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.machine import choices
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.updates.rollout import RolloutState
from nodebake.protocol.updates.target import REAPPLY, ClusterTarget, Position

from ..host import generations, last_rollout, slots
from ..host.identity import identity
from ..host.system import System

# `nodebake recover` prints these lines, and status repeats them until a plan is confirmed.
AFTER_RECOVERY = (
    "etcd was restored, so objects and Helm releases wait for a plan, and revoked credentials may work again.",
    "Volumes were not restored. Run on a control plane:",
    "1. `sudo nodebake status --cluster`, and the restore command that it names for each volume whose data is gone.",
    f"2. `{REAPPLY}`. If all control planes were reinstalled, `sudo nodebake update FILE` with the newest bundle.",
    "If the API server is out of service, begin with `sudo nodebake apply FILE`.",
    f"To undo the last update instead, see {paths.RUNBOOK}/restore-the-cluster.md",
)


class _Position(NamedTuple):
    position: Position
    reason: str


_POSITION = Reader(_Position, paths.POSITION, "Run: sudo systemctl restart nodebake-update")


def state(system: System) -> tuple[str, list[str]]:
    """Return a line for `nodebake status`, or "" if the machine knows no target, and warnings."""
    warnings = [*_unreadable_records(system), *unfinished_restore(system)]
    target = generations.record(system).target
    if target is None:
        return "", warnings
    position: str
    position, reason = _position(system)
    if reason:
        warnings.append(f"this machine is {position}: {reason}")
    if system.exists(paths.INVENTORY):
        warnings += recovery_warnings(system, target)
    if position == Position.AT_TARGET and not target.build.bundle and slots.running(system):
        position += " (OS not compared)"  # only a bundle names the operating system
    return f"generation {target.build.number}; this machine: {position}", warnings


def unfinished_restore(system: System) -> list[str]:
    """Return a line if `nodebake restore site` has begun on this machine, and has not reached its last step."""
    text = "the restore of the site is not finished. To finish it, log in on {}, and run: sudo nodebake restore site"
    return [text.format(identity(system).node)] if system.exists(paths.SITE_RESTORE) else []


def recovery_warnings(system: System, target: ClusterTarget | None) -> list[str]:
    """Return the next steps after a restore of etcd, unless the restore of the site still has to take them."""
    is_due = target and target.is_restored and not system.exists(paths.SITE_RESTORE)
    return [" ".join(AFTER_RECOVERY)] if is_due else []


def pause_warnings(system: System) -> list[str]:
    """Return a line if the last rollout that this machine has received is paused."""
    try:
        rollout = last_rollout.read(system)
    except UnreadableRecord as error:
        return [str(error)]
    return [f"{rollout.title}: {rollout.pause_reason}"] if rollout and rollout.state == RolloutState.PAUSED else []


def _position(system: System) -> _Position:
    try:
        return system.load(paths.POSITION, _POSITION) or _Position(Position.UNKNOWN, "")
    except UnreadableRecord as error:
        return _Position(Position.UNKNOWN, str(error))


def _unreadable_records(system: System) -> list[str]:
    """Return the errors for the records that a machine leaves out, so that it can boot and roll back."""
    checks: tuple[Callable[[], object], ...] = (
        lambda: generations.check(system),
        lambda: system.load(choices.SITE_FILE.name, choices.SITE_FILE),
        lambda: system.load(choices.DISKS_FILE.name, choices.DISKS_FILE),
    )
    errors = []
    for check in checks:
        try:
            check()
        except UnreadableRecord as error:
            errors.append(str(error))
    return errors


def finished_generation(target: ClusterTarget | None) -> int | None:
    """Return the number for `doit update since=N`, if an update or a rollback has finished.

    An installation does not count, because its machines may come from ISOs of different generations.
    """
    if target and target.is_finished and (target.build.bundle or target.is_rollback):
        return target.build.number
    return None


def next_bundle_advice(since: int | None) -> list[str]:
    """Return what the operator carries to the build host, for a result of finished_generation()."""
    if not since:
        return []
    return [
        "Write a receipt for the build host with `nodebake receipt DIR`, or else:",
        f"Carry back to the build host: doit update since={since}",
    ]
