"""Show the progress of a rollout, from the last state that this machine has received."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path

from ..protocol import paths
from ..protocol.manifest import title
from ..protocol.rollout import Phase, Rollout
from ..protocol.types import Json

# Each text follows "the machine".
PHASE_DESCRIPTIONS: Mapping[Phase, str] = {
    "preparing": "is downloading and checking the update",
    "refused": "has refused the update",
    "ready": "has checked the update, and waits for its turn to install it",
    "activating": "is installing the update",
    "emulating": "runs the new Kubernetes version, but still emulates the previous version",
    "stale": "has the new keys, but has not yet renewed its kubelet's certificates and its pods' tokens",
    "done": "has nothing left to do in this rollout",
    "failed": "has failed to install the update",
    "skipped": "is skipped, because it was installed or changed by hand after the rollout began",
    "offline": "is offline",
    "lost": "is offline",
}
_PENDING_PHASES: tuple[Phase, ...] = ("preparing", "ready", "activating", "stale")
_OUTDATED_S = 120
_HALT_REMEDY = (
    "The rollout has halted for the reason above, and updates no further machine. "
    "On a control plane, continue with `sudo nodebake update resume`, undo the update with "
    "`sudo nodebake update rollback`, or apply a corrected update bundle."
)


class RolloutState(StrEnum):
    """The value of "state" in `nodebake update --json`."""

    NONE = "none"
    PREPARING = "preparing"
    RUNNING = "running"
    HALTED = "halted"
    FINISHED = "finished"


def last_rollout() -> Rollout | None:
    """Return the last rollout that this machine has received since it booted, if any."""
    try:
        return Rollout.parse(json.loads(Path(paths.LAST_ROLLOUT).read_text()))
    except FileNotFoundError:
        return None


def as_json(rollout: Rollout | None) -> Json:
    """Return the progress for programs."""
    if rollout is None:
        return {"state": RolloutState.NONE}
    return {
        "state": _state(rollout),
        "generation": rollout.generation,
        "direction": rollout.mode,
        "leader": rollout.leader,
        "message": rollout.message,
        "round": rollout.round,
        "rounds": len(rollout.rounds),
        "machines": rollout.counts,
        "age": _age_seconds(),
    }


def as_lines(rollout: Rollout | None) -> list[str]:
    """Return the progress for operators."""
    if rollout is None:
        return ["This machine knows of no update. To start an update, on a control plane: sudo nodebake update BUNDLE"]
    lines = [f"{title(rollout.generation)}: {rollout.summary}"]
    if rollout.counts:
        lines.append("machines: " + ", ".join(f"{count} {phase}" for phase, count in rollout.counts.items()))
    if rollout.halt_reason and rollout.mode != "prepare":
        lines.append(_HALT_REMEDY)
    age = _age_seconds()
    if age > _OUTDATED_S:
        lines.append(
            f"This status may be outdated: no control plane has sent the update's state for {age // 60} minutes."
        )
    return lines


def follow(started: Rollout) -> bool:
    """Print each change until a rollout has finished or halted. Return whether the rollout has succeeded."""
    print("The update continues if you end this command. To see its progress, on any machine: nodebake update")
    started_at = time.monotonic()
    last_summary = ""
    total = 0
    while True:
        time.sleep(1)
        rollout = last_rollout()
        if rollout is None or rollout.sequence <= started.sequence or rollout.mode == "prepare":
            continue
        if not rollout.is_running:
            print(*as_lines(rollout), sep="\n")
            return _has_succeeded(rollout)
        remaining = _remaining_activations(rollout)
        total = max(total, remaining)
        if rollout.summary != last_summary and rollout.counts:
            estimate = _estimate(remaining, total, time.monotonic() - started_at)
            print(f"{rollout.summary} ({estimate})")
            last_summary = rollout.summary


def _state(rollout: Rollout) -> RolloutState:
    if rollout.is_running:
        return RolloutState.RUNNING
    if rollout.halt_reason:
        return RolloutState.HALTED
    return RolloutState.FINISHED if rollout.is_finished else RolloutState.PREPARING


def _age_seconds() -> int:
    return round(time.time() - Path(paths.LAST_ROLLOUT).stat().st_mtime)


def _has_succeeded(rollout: Rollout) -> bool:
    has_failures = "refused" in rollout.counts or "failed" in rollout.counts
    return rollout.mode == "forward" and not rollout.halt_reason and not has_failures


def _remaining_activations(rollout: Rollout) -> int:
    in_this_round = sum(rollout.counts.get(phase, 0) for phase in _PENDING_PHASES)
    later_rounds = len(rollout.rounds) - rollout.round
    return in_this_round + later_rounds * sum(rollout.counts.values())


def _estimate(remaining: int, total: int, elapsed_seconds: float) -> str:
    text = f"machine updates left: {remaining}"
    if 0 < remaining < total:
        seconds_each = elapsed_seconds / (total - remaining)
        text += f", about {seconds_each * remaining / 60:.0f} min"
    return text
