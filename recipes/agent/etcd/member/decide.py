"""Decide what an empty etcd member does next, from its stored state and the answers of the other members. No I/O."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field

NEW_CLUSTER = "+new"  # confirms that the cluster may begin without data; no machine has this name


@dataclass(frozen=True)
class Agreement:
    """The empty members that create a new cluster. A majority must store the agreement before etcd starts.

    Attributes:
        numbers: Peer URL of each initial member -> its number, or "" if an operator confirmed that the member is empty.
        attempt: 1, or one more than in the earlier agreements that no majority can store any more.
        is_confirmed: An operator has overruled all objections.
    """

    numbers: Mapping[str, str]
    attempt: int
    is_confirmed: bool = False


@dataclass(frozen=True)
class Empty:
    """An initial member without data.

    Attributes:
        number: Random, generated once for each disk.
        agreement: The last agreement that the member stored.
        objection: Evidence that the cluster is not new. It is stored, because its source may be switched off.
        members: Peer URLs in the member's roster.
    """

    number: str
    agreement: Agreement | None = None
    objection: str = ""
    members: tuple[str, ...] = ()


@dataclass(frozen=True)
class ListedMember:
    """A member in the member list of a cluster.

    Attributes:
        id: The member's ID.
        name: Name of its machine, or "" if the member has never started.
        url: Its peer URL.
        started: True if the member has published its client URLs, which means that it has had data.
        learner: True if the member copies the data, and does not vote yet.
    """

    id: int
    name: str
    url: str
    started: bool
    learner: bool = False


@dataclass(frozen=True)
class Running:
    """A member that runs etcd.

    Attributes:
        cluster: ID of its cluster, in hex.
        members: Member list of its cluster.
    """

    cluster: str
    members: tuple[ListedMember, ...]

    @property
    def voters(self) -> list[ListedMember]:
        """The members that are not learners."""
        return [member for member in self.members if not member.learner]


Answer = Empty | Running | str  # str: why there is no valid answer, such as "does not answer"


@dataclass(frozen=True)
class Start:
    """Start etcd with these values for --initial-cluster, --initial-cluster-state and --initial-cluster-token."""

    cluster: str
    state: str
    token: str = ""


@dataclass(frozen=True)
class Agree:
    """Store this agreement, then query the members again.

    Attributes:
        agreement: The agreement to store.
        is_proposal: No member has the agreement yet, so first search for evidence of an earlier cluster.
    """

    agreement: Agreement
    is_proposal: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class Enrol:
    """Remove this machine's earlier member from the running cluster, or add this member as a learner.

    Attributes:
        voters: Peer URLs of running members that can make the change.
        predecessor: ID of the earlier member, if there is one.
    """

    voters: tuple[str, ...]
    predecessor: int | None


@dataclass(frozen=True)
class Wait:
    """Query the members again later.

    Attributes:
        reason: What is missing, and what an operator can do about it.
    """

    reason: str


def decide(
    name: str, members: Mapping[str, str], state: Empty, answers: Mapping[str, Answer], confirmed: Collection[str] = ()
) -> Start | Agree | Enrol | Wait:
    """Return the next step of an empty member.

    Args:
        name: Name of this member.
        members: Name -> peer URL, for all initial members.
        state: Stored state of this member.
        answers: Name -> answer, for all other initial members.
        confirmed: Names of the members that an operator confirmed to be empty, and NEW_CLUSTER.
    """
    running = {other: answer for other, answer in answers.items() if isinstance(answer, Running)}
    empty = {name: state, **{other: answer for other, answer in answers.items() if isinstance(answer, Empty)}}
    if running:
        off = [other for other, answer in answers.items() if isinstance(answer, str)]
        return _join(name, members, state, running, off)
    is_confirmed = NEW_CLUSTER in confirmed
    agreements = [answer.agreement for answer in empty.values() if answer.agreement]
    if possible := [agreement for agreement in agreements if _can_begin(agreement, members, empty)]:
        step = _agree(name, members, empty, possible)
        if isinstance(step, Agree) and state.objection and not (step.agreement.is_confirmed or is_confirmed):
            return _objecting(state.objection, [])
        return step
    unreachable = [other for other in members if other not in empty]
    reasons = "; ".join(f"{other} {answers[other]}" for other in unreachable)
    if 2 * len(empty) <= len(members):
        return Wait(
            f"{reasons}. Switch on more etcd machines: etcd needs a majority of them, and then starts by itself"
        )
    if not set(unreachable) <= set(confirmed):
        return Wait(
            f"{reasons}. An unreachable member may have etcd's data. "
            f"Switch on {_and(unreachable)}: etcd then starts by itself. "
            f"Only if {_and(unreachable)} never had data of this cluster, "
            f"start without: sudo nodebake confirm-empty {' '.join(unreachable)}"
        )
    if (objection := max(answer.objection for answer in empty.values())) and not is_confirmed:
        return _objecting(objection, unreachable)
    numbers = {url: empty[other].number if other in empty else "" for other, url in members.items()}
    attempt = max((agreement.attempt for agreement in agreements), default=0) + 1
    return Agree(Agreement(numbers, attempt, is_confirmed), is_proposal=True)


def _objecting(objection: str, unreachable: Sequence[str]) -> Wait:
    return Wait(
        f"no member has data, but {objection}. Restore a backup: sudo nodebake restore FILE. Only to give up all "
        f"Kubernetes objects, and start an empty cluster: {' '.join(('sudo nodebake confirm-new', *unreachable))}"
    )


def _agree(
    name: str, members: Mapping[str, str], empty: Mapping[str, Empty], possible: Sequence[Agreement]
) -> Start | Agree | Wait:
    """Return the next step of a member while a majority can still store one of the `possible` agreements."""
    if storable := [agreement for agreement in possible if _can_store(empty[name], members[name], agreement)]:
        agreement = max(storable, key=lambda agreement: agreement.attempt)
        if agreement != empty[name].agreement:
            return Agree(agreement)
        able = [other for other, answer in empty.items() if _can_store(answer, members[other], agreement)]
        # Start only after every member that can store the agreement has stored it. Once one member has started, etcd
        # lets no other member join until the new cluster has a leader.
        if 2 * len(able) > len(members) and all(empty[other].agreement == agreement for other in able):
            return Start(_flag(members), "new", _token(agreement))
    others = _and([other for other in members if other != name])
    return Wait(
        f"a new etcd cluster starts only after the members {others} have agreed to create it. "
        "Switch these machines on, or reinstall them from the same build"
    )


def _can_begin(agreement: Agreement, members: Mapping[str, str], empty: Mapping[str, Empty]) -> bool:
    """Return True if a majority has stored this agreement, or can still store it.

    A member that does not answer may have stored it.
    """
    able = [
        _can_store(empty[other], url, agreement) if other in empty else bool(agreement.numbers.get(url))
        for other, url in members.items()
    ]
    return 2 * sum(able) > len(members)


def _can_store(member: Empty, url: str, agreement: Agreement) -> bool:
    """Return True if a member has stored this agreement, or can still store it. False is final."""
    if agreement.numbers.get(url) != member.number:
        return False
    stored = member.agreement
    return stored is None or stored == agreement or stored.attempt < agreement.attempt


def _join(
    name: str, members: Mapping[str, str], state: Empty, running: Mapping[str, Running], off: Sequence[str]
) -> Start | Enrol | Wait:
    """Return how this member joins the running cluster, or what it has to wait for.

    Args:
        name: Name of this member.
        members: Name -> peer URL, for all initial members.
        state: Stored state of this member.
        running: Name -> answer, for the members that run etcd.
        off: Names of the members that do not answer.
    """
    url = members[name]
    host = min(running)
    if len({answer.cluster for answer in running.values()}) > 1:
        return Wait(
            f"{_and(sorted(running))} run different etcd clusters, so this member cannot choose one to join. "
            "After a restore, wait a minute. Otherwise run as root on each machine whose data you do not need: "
            "systemctl stop etcd && mv /var/lib/etcd/member /var/lib/etcd/other && systemctl start etcd"
        )
    entries = {next((member for member in answer.members if member.url == url), None) for answer in running.values()}
    if len(entries) > 1:
        return Wait(
            "the running etcd members report different member lists, because a member is being added or removed."
            " This member checks again by itself"
        )
    listed = entries.pop()
    current = running[host].members
    voters = {member.url for member in running[host].voters}
    active = tuple(members[other] for other in running if members[other] in voters)
    off = [other for other in off if members[other] in voters]
    if off:
        command = f"sudo nodebake confirm-empty {' '.join(off)}"
        remedy = f"Switch on {_and(off)}. Only if the data of {_and(off)} is lost, run on {host}: {command}"
    else:
        remedy = (
            "Wait: etcd recovers by itself from the newest data left, and loses writes that only the lost disks had."
            f" Its log, on {host}: journalctl -u nodebake-heal"
        )
    too_few = f"{name} has no etcd data, and cannot join: only {len(active)} of {len(voters)} members run. {remedy}"
    if listed is None or listed.started:
        unknown = voters - set(members.values())  # of another build; etcd refuses the change if they are needed and off
        if active and 2 * (len(active) + len(unknown)) > len(voters):
            return Enrol(active, listed.id if listed else None)
        return Wait(too_few)
    if state.agreement and listed.id == member_id(url, _token(state.agreement)):
        return Start(_flag(members), "new", _token(state.agreement))  # the others may need this member for a majority
    # A running member may have been off while this member had data. Only a majority or all members can rule that out.
    if off and 2 * len(active) < len(voters):
        return Wait(too_few)
    names = {name if member.url == url else member.name or f"{member.id:x}": member.url for member in current}
    return Start(_flag(names), "existing")


def _flag(members: Mapping[str, str]) -> str:
    return ",".join(f"{name}={url}" for name, url in members.items())


def _token(agreement: Agreement) -> str:
    return hashlib.sha256(json.dumps(asdict(agreement), sort_keys=True).encode()).hexdigest()


def member_id(url: str, token: str) -> int:
    """Return the ID that etcd gives an initial member (computeMemberID in etcd's membership/member.go, v3.7)."""
    return int.from_bytes(hashlib.sha1(f"{url}{token}".encode(), usedforsecurity=False).digest()[:8], "big")


def _and(names: Sequence[str]) -> str:
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
