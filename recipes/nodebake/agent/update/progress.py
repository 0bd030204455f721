"""Show the progress of a rollout, from the last state that this machine has received."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Mapping

from nodebake.protocol import paths
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import Phase, Rollout, RolloutState

from ..host import generations, last_rollout
from ..host.files import write_atomic
from ..host.system import System
from ..status.target import finished_generation, next_bundle_advice

log = logging.getLogger(__name__)

# Each text follows "the machine".
_PHASE_DESCRIPTIONS: Mapping[Phase, str] = {
    Phase.PREPARING: "is downloading and checking the update",
    Phase.REFUSED: "has refused the update",
    Phase.READY: "has checked the update and is waiting for its turn to install it",
    Phase.ACTIVATING: "is installing the update",
    Phase.EMULATING: "runs the new Kubernetes version, but still emulates the previous version",
    Phase.STALE: "has the new keys, but has not yet renewed its kubelet's certificates and its pods' tokens",
    Phase.DONE: "has nothing left to do in this rollout",
    Phase.FAILED: "has failed to install the update",
    Phase.SKIPPED: "takes no turn in this rollout",
    Phase.OFFLINE: "is offline",
    Phase.LOST: "is offline",
}
_REBOOT_DESCRIPTIONS: Mapping[Phase, str] = {
    **_PHASE_DESCRIPTIONS,
    Phase.PREPARING: "has not reported yet",
    Phase.REFUSED: "has refused to restart",
    Phase.READY: "is waiting for its turn to restart",
    Phase.ACTIVATING: "is restarting",
    Phase.FAILED: "has failed to restart and become healthy",
}
_PENDING_PHASES = (Phase.PREPARING, Phase.READY, Phase.ACTIVATING, Phase.STALE)
_OUTDATED_S = 120
_PAUSE_REMEDY = (
    "The rollout is paused for the reason above; no more machines will be changed. On a control plane, continue with "
    "`sudo nodebake update resume`, undo the update with `sudo nodebake update rollback`, end the rollout with "
    "`sudo nodebake update abort`, or apply a corrected update bundle. "
    f"See {paths.RUNBOOK}/roll-back.md"
)
_HELD_CLAIMS = (
    "The data is back, but its pods cannot start until the rollback continues. If `resume` is not possible, run on a "
    "control plane: sudo nodebake update rollback"
)
_REBOOT_PAUSE_REMEDY = (
    "No more machines restart. On a control plane, continue with `sudo nodebake update resume`, or end the rollout "
    "with `sudo nodebake update abort`."
)


def describe_phase(rollout: Rollout, phase: Phase) -> str:
    """Return a text that follows "the machine"."""
    return (_REBOOT_DESCRIPTIONS if rollout.is_reboot else _PHASE_DESCRIPTIONS)[phase]


def highest_sequence(system: System) -> int:
    """Return the highest Rollout.sequence that this machine has ever received, or 0."""
    text = (system.text(paths.ROLLOUT_SEQUENCE) or "").strip()
    return int(text) if text.isdecimal() else 0


def store(system: System, rollout: Rollout) -> None:
    """Keep a received rollout for `nodebake update`, and its sequence across reboots. Only the follower writes them.

    Raises:
        OSError: The machine's memory for files is full.
    """
    write_atomic(system.path(paths.LAST_ROLLOUT), json.dumps(rollout.document()))
    if rollout.sequence > highest_sequence(system):
        try:
            write_atomic(system.path(paths.ROLLOUT_SEQUENCE), f"{rollout.sequence}\n")
        except OSError as error:  # a machine with a full disk must still report that
            log.warning("cannot write %s: %s", paths.ROLLOUT_SEQUENCE, error)


def as_json(system: System, rollout: Rollout | None) -> Json:
    """Return the progress for programs."""
    if rollout is None:
        return {"state": "none"}
    return {
        "state": rollout.state_name,
        "generation": rollout.generation,
        "reboot": rollout.is_reboot,
        "running": rollout.is_running,
        "waitingFor": rollout.waiting_for,
        "waited": round(rollout.waited),
        "deadline": rollout.deadline,
        "leader": rollout.leader,
        "message": rollout.message,
        "round": rollout.round,
        "rounds": len(rollout.rounds),
        "machines": rollout.counts,
        "age": _age_seconds(system),
    }


def as_lines(system: System, rollout: Rollout | None) -> list[str]:
    """Return the progress for operators."""
    if rollout is None:
        return ["This machine knows of no update. To start an update, on a control plane: sudo nodebake update BUNDLE"]
    lines = [f"{rollout.title}: {rollout.summary}"]
    if rollout.counts:
        lines.append("machines: " + ", ".join(f"{count} {phase}" for phase, count in rollout.counts.items()))
    if rollout.is_active:
        lines.append(f"no progress for {rollout.waited:.0f} s; timing out after {rollout.deadline} s")
    if rollout.state == RolloutState.PAUSED:
        lines.append(_REBOOT_PAUSE_REMEDY if rollout.is_reboot else _PAUSE_REMEDY)
    if rollout.held_claims and not rollout.is_running:
        lines.append(_HELD_CLAIMS)
    lines += next_bundle_advice(finished_generation(rollout.target or generations.record(system).target))
    age = _age_seconds(system)
    if age > _OUTDATED_S:
        lines.append(
            f"This status may be outdated: no control plane has sent the update's state for {age // 60} minutes."
        )
    return lines


def follow(system: System, started: Rollout) -> bool:
    """Print each change while a rollout is running. Return whether the rollout has succeeded."""
    print("The rollout continues if you interrupt this command. To see its progress, on any machine: nodebake update")
    last_summary = ""
    while True:
        time.sleep(0.25)
        rollout = last_rollout.read(system)
        if rollout is None or rollout.sequence <= started.sequence:
            continue
        if not rollout.is_running:
            print(*as_lines(system, rollout), *started.advice.splitlines(), sep="\n")
            return _has_succeeded(rollout)
        if rollout.summary != last_summary and rollout.counts:
            print(f"{rollout.summary} (machine updates left: {_remaining_activations(rollout)})")
            last_summary = rollout.summary


def _age_seconds(system: System) -> int:
    return round(time.time() - system.path(paths.LAST_ROLLOUT).stat().st_mtime)


def _has_succeeded(rollout: Rollout) -> bool:
    return rollout.state == RolloutState.FINISHED and rollout.counts.keys().isdisjoint({Phase.REFUSED, Phase.FAILED})


def _remaining_activations(rollout: Rollout) -> int:
    in_this_round = sum(rollout.counts.get(phase, 0) for phase in _PENDING_PHASES)
    later_rounds = len(rollout.rounds) - rollout.round
    return in_this_round + later_rounds * sum(rollout.counts.values())
