"""Decide the next automatic step of an etcd member, from its own state and the other machines' answers. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import permutations
from urllib.parse import urlsplit

from nodebake.protocol.updates.ancestry import REPAIR, Head

from .state import (
    Answer,
    ClusterView,
    ListedMember,
    MemberRecord,
    MemberState,
    Origin,
    Quorum,
    answering,
    cluster_id,
    clusters_of,
    member_id,
    token,
)

RECOVER = "sudo nodebake recover"
_FAILED_STARTS = 3  # after so many starts without a majority, the member's data counts as damaged
_CHOOSE = f"No data was deleted. To choose one cluster, run on an etcd machine: {RECOVER}"


@dataclass(frozen=True)
class StoreRecord:
    """Store this record, then decide again."""

    record: MemberRecord


@dataclass(frozen=True)
class Search:
    """Search for kubelets of an earlier cluster, and store the result in the record."""


@dataclass(frozen=True)
class Start:
    """Store a record, then start etcd.

    Attributes:
        record: The record to store.
        members: Name -> peer URL, for --initial-cluster.
        token: --initial-cluster-token if the member founds a cluster, otherwise empty.
    """

    record: MemberRecord
    members: Mapping[str, str]
    token: str = ""


@dataclass(frozen=True)
class Enrol:
    """Ask the member with the peer URL `voter` to add this machine as a learner."""

    voter: str


@dataclass(frozen=True)
class Promote:
    """Make a learner a voting member. etcd refuses that until the learner has copied the data."""

    member: ListedMember


@dataclass(frozen=True)
class Remove:
    """Ask the member with the peer URL `voter` to remove a member."""

    voter: str
    member: ListedMember
    reason: str


@dataclass(frozen=True)
class SetAside:
    """Stop etcd, and move its data away.

    Attributes:
        reason: Why that is allowed.
        is_copy: The cluster of this data lives on.
    """

    reason: str
    is_copy: bool


@dataclass(frozen=True)
class Wait:
    """Stop etcd, or leave it stopped. The reason says what is missing, and what an operator can do."""

    reason: str


@dataclass(frozen=True)
class KeepRunning:
    """Leave etcd running. A conflict makes the machine unhealthy."""

    conflict: str = ""


Step = StoreRecord | Search | Start | Enrol | Promote | Remove | SetAside | Wait | KeepRunning


def decide(local: MemberState, answers: Mapping[str, Answer]) -> Step:
    """Return the next step of a member.

    Args:
        local: The state of this machine. It must have been read before the answers.
        answers: Peer URL -> answer, for all other etcd machines that any answering machine knows.
    """
    peers = answering(answers)
    clusters = clusters_of([local, *peers])
    if local.cluster and clusters[local.cluster].has_split(local):
        return StoreRecord(_split_off(local))
    if local.quorum and (record := _refreshed(local, local.quorum, clusters[local.cluster])) != local.record:
        return StoreRecord(record)
    if local.is_running and not local.has_log:  # etcd has just started, and is about to create its log
        return KeepRunning()
    if not local.has_data:
        return _without_data(local, answers, clusters)
    cluster = clusters.pop(local.cluster, ClusterView("", (local,)))
    rivals = [rival for rival in clusters.values() if rival.has_served and cluster.id]
    # The damage may include the record. Intact data needs no guess: etcd names its cluster when it has a majority.
    joined = clusters.get(local.remembered, cluster) if _is_damaged(local) and not cluster.id else cluster
    return (
        _yield_to_rival(local, cluster, rivals)
        or _wait_for_recovery(cluster, [local, *peers])
        or _replace_itself(local, joined)
        or _run(local, answers, [rival for rival in rivals if not cluster.has_ended(rival)])
    )


def _split_off(local: MemberState) -> MemberRecord:
    """Return the record with which a member stops, and counts as a cluster of its own."""
    origin = replace(local.record.origin, cluster=f"{local.cluster}-{local.revision}")
    conflict = (
        f"this member of the etcd cluster {local.cluster} has stopped, because other members have a different history. "
        "A machine was probably reset to a snapshot from the time when it was the only member"
    )
    return replace(local.record, origin=origin, conflict=conflict)


def _refreshed(local: MemberState, quorum: Quorum, cluster: ClusterView) -> MemberRecord:
    """Return the record of a member that has a majority."""
    record = local.record
    listed = quorum.listed(local.url)
    urls = tuple(sorted(member.url for member in quorum.members))
    founders = {name for name, url in local.roster.items() if url in record.origin.founders}
    is_joined = not set(urls) <= record.origin.founders.keys() or not founders.issuperset(quorum.nodes)
    growths = {growth for machine in cluster.machines for growth in machine.record.origin.growths}
    if local.is_only_member:
        growths |= {member.id for member in quorum.members if member.url != local.url}
    return replace(
        record,
        origin=replace(
            record.origin,
            cluster=cluster.id,
            is_joined=record.origin.is_joined or is_joined,
            replaces=cluster.replaces,
            growths=tuple(sorted(growths)),
        ),
        member=listed.id if listed else record.member,
        has_voted=True,
        members=urls,
        contacts=record.contacts if urls == record.members else (),
        starts=0,
    )


def _yield_to_rival(local: MemberState, cluster: ClusterView, rivals: Sequence[ClusterView]) -> Step | None:
    """Return what the member does in favour of another cluster, or None if the member may run."""
    active = [rival for rival in rivals if not rival.is_stopped]
    if successors := [rival for rival in active if rival.has_ended(cluster)]:
        successor = max(successors, key=lambda rival: rival.has_quorum)
        reason = f"`nodebake recover` has replaced this member's cluster {cluster.id} with {successor}"
        if successor.has_quorum:
            return SetAside(reason, is_copy=False)
        return Wait(f"{reason}, which has no majority yet. If this persists, run: {RECOVER}")
    winners = [rival for rival in active if not cluster.has_ended(rival) and _prevails(rival, cluster)]
    if not local.record.conflict:
        conflict = f"this member of the etcd cluster {cluster.id} has stopped, because it has found"
        return StoreRecord(replace(local.record, conflict=f"{conflict} {winners[0]}")) if winners else None
    # The member stays stopped if the other cluster falls silent. It only follows a majority of its own cluster.
    if winners or not any(machine.quorum and not machine.record.conflict for machine in cluster.machines):
        return Wait(f"{local.record.conflict}. {_CHOOSE}")
    return StoreRecord(replace(local.record, conflict=""))


def _prevails(rival: ClusterView, cluster: ClusterView) -> bool:
    """Return whether `cluster` has to stop serving. Of two equal clusters, both have to stop."""
    is_replaced = cluster.id in rival.replaces
    if is_replaced == (rival.id in cluster.replaces):
        return rival.rank(cluster) >= cluster.rank(rival)
    # A recovery was a mistake if the replaced cluster still has a majority. While one member runs, that majority may
    # only be interrupted. A replaced cluster that was off entirely stays off, because its data may be months old.
    return not any(machine.is_running for machine in cluster.machines) if is_replaced else rival.has_quorum


def _wait_for_recovery(cluster: ClusterView, machines: Sequence[MemberState]) -> Wait | None:
    """Stop for a running `nodebake recover`. A majority only stops if the operator has typed its cluster's ID."""
    for machine in machines:
        if cluster.id in machine.ending and (machine.ending[cluster.id] or not cluster.has_quorum):
            return Wait(f"`nodebake recover` on {machine.name} is replacing the etcd cluster {cluster.id}")
    return None


def _is_damaged(local: MemberState) -> bool:
    is_crashing = local.record.starts >= _FAILED_STARTS and not local.is_running
    return is_crashing or not local.has_log or bool(local.quorum and local.quorum.is_corrupt)


def _replace_itself(local: MemberState, cluster: ClusterView) -> Step | None:
    """Return how a removed or damaged member leaves its cluster. Only a living majority can allow that."""
    for voter, quorum in cluster.voters:
        if voter is local:
            continue
        listed = quorum.listed(local.url)
        if listed is None or local.record.member not in (0, listed.id):
            return SetAside(f"the etcd cluster {cluster.id} has removed this member", is_copy=True)
        if _is_damaged(local):
            return Remove(voter.url, listed, "its data is damaged, or comes from a snapshot of the machine")
    return None


def _run(local: MemberState, answers: Mapping[str, Answer], rivals: Sequence[ClusterView]) -> Step:
    """Return the step of a member that may run. Only the leader changes the member list, so changes never overlap."""
    if not local.has_log:
        return Wait(f"etcd's write-ahead log is missing on {local.name}. {no_majority(local, answers)}")
    if not local.is_running:
        return Start(replace(local.record, starts=local.record.starts + 1), local.roster)
    if rivals:
        return KeepRunning(
            f"this member belongs to the etcd cluster {local.cluster}, but there is also {rivals[0]}. {_CHOOSE}"
        )
    if not local.quorum or not local.quorum.is_leader:
        return KeepRunning()
    machines = [local, *answering(answers)]
    running = {machine.url for machine in machines if machine.is_running and machine.cluster == local.cluster}
    for member in local.quorum.members:
        if member.is_learner and member.name and member.url in running:
            return Promote(member)
    head = clusters_of(machines)[local.cluster].head
    accepted = [machine for machine in machines if not machine.refusal(head)]
    retired = {url for url, generation in local.quorum.retired.items() if not _is_newer(url, generation, accepted)}
    staying = {member.url for member in local.quorum.members if not member.is_learner} - retired
    # The cluster may need the vote of a retired member, until all other members run.
    removable = retired if staying and staying <= running else retired - running
    for member in sorted(local.quorum.members, key=lambda member: (member.url in running, member.url == local.url)):
        if member.url in removable:
            return Remove(local.url, member, "a finished update has removed its machine from the cluster")
    return KeepRunning()


def _is_newer(url: str, generation: int, machines: Sequence[MemberState]) -> bool:
    return any(machine.url == url and machine.generation > generation for machine in machines)


def _without_data(local: MemberState, answers: Mapping[str, Answer], clusters: Mapping[str, ClusterView]) -> Step:
    origin = local.record.origin
    if origin.is_recovered and _is_founder(local, origin) and origin.cluster not in clusters:
        return _found(local, origin, {local.name: local.url})  # `nodebake recover empty`
    served = [cluster for cluster in clusters.values() if cluster.has_served]
    if not served:
        return _begin(local, answers)
    if not local.record.objection:
        return StoreRecord(replace(local.record, objection=f"{local.name} has seen {served[0]}"))
    active = [cluster for cluster in served if not cluster.is_stopped]
    for cluster in active:
        rivals = [rival for rival in active if rival is not cluster and not cluster.has_ended(rival)]
        for voter, quorum in cluster.voters:
            if rivals:
                return Wait(f"{local.name} cannot choose between {cluster} and {rivals[0]}. {_CHOOSE}")
            if not voter.record.conflict:
                waiting = _wait_for_recovery(cluster, [local, *answering(answers)])
                return waiting or _join(local, cluster, voter, quorum)
    return Wait(f"{local.name} has no etcd data, and cannot join {served[0]}. {no_majority(local, answers)}")


def _join(local: MemberState, cluster: ClusterView, voter: MemberState, quorum: Quorum) -> Step:
    """Return how an empty member joins a living majority."""
    if local.remembered not in ("", cluster.id, *cluster.replaces):
        return Wait(
            f"{local.name} belongs to the etcd cluster {local.remembered}, and does not join {cluster}. {_CHOOSE}"
        )
    if refusal := local.refusal(cluster.head):
        return Wait(f"{local.name} may not join etcd: {refusal}. {REPAIR}")
    if local.generation <= quorum.retired.get(local.url, -1):
        return Wait(
            f"{local.name} was removed from the cluster file, and may not join etcd. Power off {local.name}. "
            f"If {local.name} should be a member, copy its newest node.tar into a directory DIR there, and run:"
            " sudo nodebake apply DIR"
        )
    listed = quorum.listed(local.url)
    if listed is None:
        return Enrol(voter.url)
    # A voter that has lost its disk may have forgotten votes and writes, so it needs a new ID.
    if listed.name or not (listed.is_learner or _is_founder(local, voter.record.origin)):
        return Remove(voter.url, listed, "its data is gone, and its machine joins again")
    origin = replace(voter.record.origin, cluster=cluster.id, replaces=cluster.replaces)
    members = {
        local.name if member is listed else member.name or f"{member.id:x}": member.url for member in quorum.members
    }
    urls = tuple(sorted(members.values()))
    return Start(replace(local.record, origin=origin, member=listed.id, members=urls, starts=1), members)


def _begin(local: MemberState, answers: Mapping[str, Answer]) -> Step:
    """Return the step of an empty member that sees no cluster which has ever had a majority."""
    if silence := describe_silence(local, answers):
        return Wait(
            f"{silence}. A machine that does not answer may have etcd's data. Power on all etcd machines: "
            f"etcd then starts by itself. Only if a machine cannot come back, run: {RECOVER}"
        )
    machines = [local, *answering(answers)]
    urls = set(local.roster.values())
    for machine in machines:
        origin = machine.record.origin
        if machine.has_data and _is_founder(local, origin) and origin.founders.keys() == urls:
            return _found(local, origin, local.roster)
    for machine in machines:
        if machine.has_data:
            return Wait(f"{local.name} has no etcd data, but {machine.name} has. {no_majority(local, answers)}")
    for machine in machines:
        if objection := machine.record.objection or machine.objection:
            return Wait(
                f"no member has data, but {objection}. With a backup target, run on a control plane:"
                f" sudo nodebake restore site. To restore a file, or to start over, run: {RECOVER}"
            )
    founders = [machine for machine in machines if machine.url in urls]
    for machine in founders:
        if machine.roster != local.roster:
            return Wait(
                f"cannot bootstrap an etcd cluster: the ISOs of {local.name} and {machine.name} list different "
                "etcd members. Install all etcd machines from the same build"
            )
    for machine, other in permutations(founders, 2):
        if machine.refusal(Head.parse(other.lineage)):
            return Wait(
                f"cannot bootstrap an etcd cluster: the ISOs of {machine.name} and {other.name} have forked. "
                "Install all etcd machines from the same build"
            )
    if not local.record.has_searched:
        return Search()
    if searching := [machine.name for machine in founders if not machine.record.has_searched]:
        return Wait(f"a new etcd cluster bootstraps as soon as these members have agreed: {', '.join(searching)}")
    numbers = {machine.url: machine.record.number for machine in founders}
    return _found(local, Origin(cluster_id(numbers), numbers), local.roster)


def _is_founder(local: MemberState, origin: Origin) -> bool:
    return origin.founders.get(local.url) == local.record.number


def _found(local: MemberState, origin: Origin, members: Mapping[str, str]) -> Start:
    record = replace(local.record, origin=origin, member=member_id(local.url, origin.founders), starts=1)
    return Start(record, members, token(origin.founders))


def describe_silence(local: MemberState, answers: Mapping[str, Answer]) -> str:
    """Return which machines do not answer, and why. The text is empty if all machines answer."""
    names = {url: name for machine in (*answering(answers), local) for name, url in machine.roster.items()}
    silent = {url: answer for url, answer in sorted(answers.items()) if isinstance(answer, str)}
    return "; ".join(f"{names.get(url, urlsplit(url).hostname)} {reason}" for url, reason in silent.items())


def no_majority(local: MemberState, answers: Mapping[str, Answer]) -> str:
    """Return what an operator can do if etcd has no majority."""
    if silence := describe_silence(local, answers):
        return (
            f"etcd has no majority: {silence}. Power on all etcd machines, and check the network. "
            f"Only if a majority cannot come back, run: {RECOVER}"
        )
    return f"etcd has no majority, although all etcd machines answer. If this persists, run: {RECOVER}"
