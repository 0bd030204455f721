"""Decide whose turn it is, from the last orders and the machines' reports. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace

from ..protocol.rollout import PAUSED, MachineReport, Rollout, Turn

# (role, phase) of the machines that get their turns, in this order. No kubelet may be newer than an API server.
_STAGES = (
    ("etcd", "ready"),
    ("load-balancer", "ready"),
    ("control-plane", "ready"),
    ("control-plane", "emulating"),
    ("control-plane", "stale"),
    ("worker", "ready"),
    ("worker", "stale"),
)
_SETTLED = ("ready", "emulating", "stale", "done")
_FURTHER_TURNS: Mapping[str, Turn] = {"emulating": "finish", "stale": "renew"}  # by phase
_DOING = {
    "drain": "draining",
    "switch": "switching",
    "finish": "activating the new Kubernetes on",
    "renew": "renewing certificates and tokens on",
}


def advance(orders: Rollout, roles: Mapping[str, str], reports: Mapping[str, MachineReport]) -> Rollout:
    """Return the next orders.

    roles, reports: by name, for all machines of the update
    """
    phases = Counter[str]("off" if report.phase == "lost" else report.phase for report in reports.values())
    orders = replace(orders, counts=dict(sorted(phases.items())))
    if orders.mode == "prepare":
        return orders
    if orders.turns:  # the next turns wait for one more step, in which the coordinator releases these machines
        orders = _end_turns(orders, roles, reports)
    elif not orders.halt:
        orders = _give_turns(orders, roles, reports)
    groups = {text: [name for name in orders.turns if orders.turns[name] == turn] for turn, text in _DOING.items()}
    doing = [f"{text} {abbreviate(names)}" for text, names in groups.items() if names]
    return replace(orders, message="; ".join(filter(None, [orders.halt, *doing])) or orders.message)


def next_round(orders: Rollout, now: float) -> Rollout:
    """Return the orders after a finished round. now: seconds since 1970"""
    orders = replace(orders, keys_done=orders.keys)
    if orders.round >= len(orders.rounds):
        return orders
    begun = replace(orders, manifest=orders.rounds[orders.round], keys=orders.keys + 1, started=now)
    return replace(begun, is_tried=False, is_finished=False, counts={}, message="starting")


def obstacle(chosen: Collection[str], roles: Mapping[str, str], reports: Mapping[str, MachineReport]) -> str | None:
    """Return why these machines must not switch now: another one that the cluster depends on is missing."""
    for name, report in reports.items():
        if roles[name] != "worker" and name not in chosen and (report.problem or report.phase not in _SETTLED):
            return f"waiting for {name}: {report.problem or f'it is {report.phase}'}"
    return None


def abbreviate(names: Collection[str]) -> str:
    return ", ".join(list(names)[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


def _end_turns(orders: Rollout, roles: Mapping[str, str], reports: Mapping[str, MachineReport]) -> Rollout:
    turns = dict(orders.turns)
    halt = orders.halt
    for name, turn in orders.turns.items():
        report = reports[name]
        if report.phase in ("failed", "refused", "lost"):
            halt = f"stopped at {name}: {report.reason or 'it does not answer any more'}"
            del turns[name]
        elif report.phase in ("done", "skipped") or _FURTHER_TURNS.get(report.phase, turn) != turn:
            del turns[name]
        elif orders.halt == PAUSED and roles[name] == "worker":
            del turns[name]  # otherwise a stolen worker could keep its turn, and block the update that denies it
    return replace(orders, halt=halt, turns={name: turn for name, turn in turns.items() if not halt or turn != "drain"})


def _give_turns(orders: Rollout, roles: Mapping[str, str], reports: Mapping[str, MachineReport]) -> Rollout:
    def named(role: str, *phases: str) -> list[str]:
        return [name for name in roles if roles[name] == role and reports[name].phase in phases]

    stages = [named(*stage) for stage in (reversed(_STAGES) if orders.mode == "back" else _STAGES)]
    waiting = next(filter(None, stages), [])
    if not waiting and orders.is_finished:
        return _finished(orders, reports)
    is_worker = bool(waiting) and roles[waiting[0]] == "worker"
    if is_worker:
        chosen = waiting[: max(1, list(roles.values()).count("worker") * orders.wave // 100) if orders.is_tried else 1]
    else:  # an unhealthy machine first: the cluster does not depend on it, and the update may repair it
        chosen = sorted(waiting, key=lambda name: not reports[name].problem)[:1]
    for name, report in reports.items():
        if roles[name] != "worker" and report.phase in ("failed", "refused"):
            return replace(orders, halt=f"stopped at {name}: {report.reason}")
        if roles[name] != "worker" and report.phase == "skipped":  # it may be older than the next kubelet
            return replace(orders, halt=f"stopped at {name}: it was changed by hand. Update with the newest file")
    if reason := obstacle(chosen, roles, reports):
        return replace(orders, message=reason)
    busy = named("worker", "preparing", "switching")
    if busy and not is_worker and (not waiting or orders.mode == "back"):
        return replace(orders, message=f"waiting for {abbreviate(busy)}: {reports[busy[0]].reason or 'preparing'}")
    if not waiting:
        return _finished(orders, reports)
    has_other_nodes = sum(role in ("control-plane", "worker") for role in roles.values()) > 1
    turns = {name: _turn(reports[name], can_drain=has_other_nodes) for name in chosen}
    return replace(orders, turns=turns, is_tried=orders.is_tried or is_worker)


def _turn(report: MachineReport, *, can_drain: bool) -> Turn:
    if report.phase in _FURTHER_TURNS:
        return _FURTHER_TURNS[report.phase]
    return "drain" if report.needs_drain and can_drain else "switch"


def _finished(orders: Rollout, reports: Mapping[str, MachineReport]) -> Rollout:
    notes = ["finished" if orders.mode == "forward" else "finished going back"]
    for phases, text in (
        (("off", "lost"), "off, and follow when they are on"),
        (("skipped",), "installed later, and left alone"),
        (("refused", "failed"), "not updated"),
    ):
        if names := [name for name, report in reports.items() if report.phase in phases]:
            notes.append(f"{text}: {abbreviate(names)}" + (f" ({why})" if (why := reports[names[0]].reason) else ""))
    return replace(orders, is_finished=True, message="; ".join(notes))
