"""Implement `nodebake confirm-empty` and `confirm-new`: an operator states what the members cannot find out."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ..client import PEER
from . import data, peers, repairs, roster
from .decide import NEW_CLUSTER, Running, Wait, decide
from .start import CONFIRMED


def refusal(name: str, absent: Sequence[str], *, is_new: bool) -> str | None:
    """Pass a confirmation to the member of this machine. Return None, or the reason why it was refused.

    name: of this machine
    absent: names or peer URLs of members that are off, and have no data
    is_new: start an empty cluster, although there has been one before
    """
    members = roster.read().members
    if unknown := [other for other in absent if other not in members and not other.startswith("https://")]:
        return f"{unknown[0]} is not an etcd member. The members are {', '.join(members)}"
    answers = peers.ask(members, PEER)
    if present := [other for other in absent if not isinstance(answers.get(other, ""), str)]:
        return f"{present[0]} is on. To see what this machine is waiting for: nodebake status"
    state = answers.pop(name)
    if isinstance(state, str):
        return f"the etcd member of this machine {state}. To see why: systemctl status etcd"
    if isinstance(state, Running):
        return f"{name} runs etcd" if is_new else _rescue(name, state, members, absent)
    if running := [other for other, answer in answers.items() if isinstance(answer, Running)]:
        return f"{running[0]} runs etcd, and has data. To see what this machine is waiting for: nodebake status"
    words = [*absent, NEW_CLUSTER] if is_new else absent
    step = decide(name, members, state, answers, words)
    if isinstance(step, Wait):
        return step.why
    data.write(CONFIRMED, " ".join(words))
    return None


def _rescue(name: str, cluster: Running, members: Mapping[str, str], absent: Sequence[str]) -> str | None:
    answers = peers.survey(members.values(), PEER)
    confirmed = {members.get(other, other) for other in absent}
    survivors = repairs.survivors(cluster, answers, confirmed)
    if not survivors:
        return f"{name} runs etcd, and enough other members may have data. See: journalctl -u nodebake-heal"
    if (newest := peers.newest(survivors, PEER)) != members[name]:
        return f"the member {newest} has the newest data. Run this command on that machine"
    data.rescue()
    return None
