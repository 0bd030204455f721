"""Decide which repairs a member with data makes. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from .decide import Answer, Empty, ListedMember, Running


def surplus(cluster: Running, wanted: Collection[str], answers: Mapping[str, Answer]) -> ListedMember | None:
    """Return a member to remove, because the cluster file does not have it any more, or None.

    A running member stays until all wanted members run and vote, because the cluster may need its vote.

    Args:
        cluster: The answer of this machine's member.
        wanted: Peer URLs of the newest roster.
        answers: Peer URL -> answer.
    """
    running = {member.url for member in cluster.voters if isinstance(answers.get(member.url), Running)}
    unwanted = [member for member in cluster.members if member.url not in wanted]
    removable = [member for member in unwanted if member.url not in running or running.issuperset(wanted)]
    return min(removable, key=lambda member: (member.url in running, member.url), default=None)


def survivors(cluster: Running, answers: Mapping[str, Answer], confirmed: Collection[str] = ()) -> list[str]:
    """Return the peer URLs of the members with data, if they can never be a majority again. Otherwise return none.

    A machine that does not answer may have newer data, or may be part of a majority behind a broken network.

    Args:
        cluster: The answer of this machine's member.
        answers: Peer URL -> answer, for every machine that any of them knows as a member.
        confirmed: Peer URLs of machines that are off, and have no data according to an operator.
    """
    running = {url: answer for url, answer in answers.items() if isinstance(answer, Running)}
    for url, answer in answers.items():
        if isinstance(answer, str) and url not in confirmed:
            return []
        if isinstance(answer, Empty) and answer.agreement:  # the cluster is just beginning
            return []
    for view in running.values():
        running_voters = sum(member.url in running for member in view.voters)
        if view.cluster != cluster.cluster or 2 * running_voters > len(view.voters):
            return []
    return sorted(running)
