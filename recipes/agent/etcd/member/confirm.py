"""Implement `nodebake confirm-empty` and `confirm-new`: an operator states what the members cannot find out."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ..client import PEER, EtcdError
from . import data, peers, repairs, roster
from .decide import NEW_CLUSTER, Running, Wait, decide

_SEE_STATUS = "To see what this machine is waiting for: sudo nodebake status"


def confirm(name: str, absent: Sequence[str], *, is_new: bool) -> None:
    """Pass an operator's confirmation to the member of this machine.

    Args:
        name: Name of this machine.
        absent: Names or peer URLs of members that are off, and have no data.
        is_new: Start an empty cluster, although there has been one before.

    Raises:
        EtcdError: The confirmation is wrong, or is not enough to start etcd.
    """
    members = roster.read().members
    for other in absent:
        if other not in members and not other.startswith("https://"):
            raise EtcdError(
                f"cannot start etcd without {other}: {other} is not an etcd member",
                f"The members are {', '.join(members)}",
            )
    answers = peers.query(members, PEER)
    for other in absent:
        if not isinstance(answers.get(other, ""), str):
            raise EtcdError(f"cannot start etcd without {other}: {other} is on, and answers", _SEE_STATUS)
    state = answers.pop(name)
    if isinstance(state, str):
        raise EtcdError(
            f"cannot pass on the confirmation: the etcd member of this machine {state}",
            "To see why: systemctl status etcd",
        )
    if isinstance(state, Running):
        if is_new:
            raise EtcdError(f"cannot start an empty etcd cluster: {name} runs etcd already, and has data")
        _rescue(name, state, members, absent)
        return
    for other, answer in answers.items():
        if isinstance(answer, Running):
            raise EtcdError(f"cannot start a new etcd cluster: {other} runs etcd already, and has data", _SEE_STATUS)
    confirmed = [*absent, NEW_CLUSTER] if is_new else absent
    step = decide(name, members, state, answers, confirmed)
    if isinstance(step, Wait):
        raise EtcdError(f"cannot start etcd yet: {step.reason}")
    data.write(data.CONFIRMED, " ".join(confirmed))


def _rescue(name: str, cluster: Running, members: Mapping[str, str], absent: Sequence[str]) -> None:
    answers = peers.survey(members.values(), PEER)
    confirmed = {members.get(other, other) for other in absent}
    survivors = repairs.survivors(cluster, answers, confirmed)
    problem = f"cannot rebuild the etcd cluster from the data of {name}"
    if not survivors:
        raise EtcdError(
            f"{problem}: {name} runs etcd, and enough other members may still have data",
            "To see what etcd is waiting for: journalctl -u nodebake-heal",
        )
    newest = peers.newest(survivors, PEER)
    if newest != members[name]:
        raise EtcdError(f"{problem}: the member {newest} has newer data", "Run this command on that member's machine")
    data.rescue()
