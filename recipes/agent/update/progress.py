"""Show the progress of an update, from the orders that this machine has received last."""

from __future__ import annotations

import json
import time
from collections.abc import Callable

from ..protocol.manifest import title
from ..protocol.rollout import SEEN, Rollout
from ..protocol.types import Json

_OUTDATED_S = 120
_REMEDY = "Go on: sudo nodebake update continue. Undo: sudo nodebake update back. Or bring a corrected file."


def seen() -> Rollout | None:
    try:
        return Rollout.parse(json.loads(SEEN.read_text()))
    except FileNotFoundError:
        return None


def document(orders: Rollout | None) -> Json:
    """Return the progress for programs."""
    if orders is None:
        return {"state": "none"}
    state = (
        "running"
        if orders.is_running
        else "halted"
        if orders.halt
        else "finished"
        if orders.is_finished
        else "preparing"
    )
    about = {"serial": orders.serial, "direction": orders.mode, "leader": orders.leader, "message": orders.message}
    rounds = {"round": orders.round, "rounds": len(orders.rounds)}
    return {
        "state": state,
        **about,
        **rounds,
        "machines": orders.counts,
        "age": round(time.time() - SEEN.stat().st_mtime),
    }


def lines(orders: Rollout | None) -> list[str]:
    """Return the progress for people."""
    if orders is None:
        return ["This machine knows of no update. To start one, on a control plane: sudo nodebake update FILE"]
    age = document(orders)["age"]
    counts = ", ".join(f"{count} {phase}" for phase, count in orders.counts.items())
    return [
        f"{title(orders.serial)}: {orders.summary}",
        *([f"machines: {counts}"] if counts else []),
        *([_REMEDY] if orders.halt and orders.mode != "prepare" else []),
        *(
            [f"This is from {age // 60} minutes ago: no control plane has sent orders since."]
            if age > _OUTDATED_S
            else []
        ),
    ]


def follow(started: Rollout, say: Callable[[str], None]) -> bool:
    """Print each change until an update has finished or halted. Return whether it has succeeded."""
    say("The update goes on if you end this command. To see it again, on any machine: nodebake update")
    begun = time.monotonic()
    printed = ""
    first = None
    while True:
        time.sleep(1)
        orders = seen()
        if orders is None or orders.sequence <= started.sequence or orders.mode == "prepare":
            continue
        if not orders.is_running:
            say("\n".join(lines(orders)))
            return (
                not orders.halt and orders.mode == "forward" and orders.counts.keys().isdisjoint(("refused", "failed"))
            )
        left = sum(orders.counts.get(phase, 0) for phase in ("preparing", "ready", "switching", "stale"))
        left += (len(orders.rounds) - orders.round) * sum(orders.counts.values())
        first = max(left, first or 0)
        if orders.summary != printed and orders.counts:
            minutes = (
                f", about {(time.monotonic() - begun) / (first - left) * left / 60:.0f} min" if 0 < left < first else ""
            )
            say(f"{orders.summary} ({left} to go{minutes})")
            printed = orders.summary
