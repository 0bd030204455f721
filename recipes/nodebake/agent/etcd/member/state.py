"""The state of an etcd machine, as the machine stores it and as it sends it to the other etcd machines. No I/O."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from nodebake.protocol.typed_json import CHECK_VERSIONS, Reader
from nodebake.protocol.updates import ancestry
from nodebake.protocol.updates.ancestry import Head


@dataclass(frozen=True)
class Origin:
    """The origin of an etcd cluster. Each member copies it from the cluster that it joins.

    Attributes:
        cluster: The cluster's ID, in hex. Empty if the member's record was lost.
        founders: Peer URL -> disk number, for each initial member.
        is_recovered: `nodebake recover` has started the cluster.
        is_joined: A machine other than the founders has joined, or the cluster has the data of an earlier cluster.
        replaces: ID of a cluster -> its last revision that an operator has given up in `nodebake recover`.
        growths: IDs of the members that were added while the cluster had only one member.
        first_revision: The revision before the cluster's first write.
        inherits: ID of an earlier cluster -> its last revision that is part of this cluster's data.
    """

    cluster: str = ""
    founders: Mapping[str, str] = field(default_factory=dict)
    is_recovered: bool = False
    is_joined: bool = False
    replaces: Mapping[str, int] = field(default_factory=dict)
    growths: tuple[int, ...] = ()
    first_revision: int = 1
    inherits: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class MemberRecord:
    """The facts that are stored in a member's data folder, and that are lost or set aside together with the data.

    Attributes:
        number: The disk number. It is random, and new for each data folder.
        origin: The cluster of the data.
        member: The member's ID, or 0 if it is unknown.
        has_voted: The member has been part of a majority.
        members: Peer URLs of the cluster's members, when this member last had a majority.
        contacts: Peer URLs of further etcd machines that have called since. The roster of an old ISO lacks them.
        starts: How often etcd was started since the member last had a majority.
        conflict: Why the member stays stopped in favour of another cluster.
        has_searched: The empty member has searched for kubelets of an earlier cluster.
        objection: Evidence of an earlier cluster. It is stored, because its source may be switched off.
        replayed: A revision that etcd has found in this data, but that the database file did not show.
    """

    number: str = ""
    origin: Origin = field(default_factory=Origin)
    member: int = 0
    has_voted: bool = False
    members: tuple[str, ...] = ()
    contacts: tuple[str, ...] = ()
    starts: int = 0
    conflict: str = ""
    has_searched: bool = False
    objection: str = ""
    replayed: int = 0


@dataclass(frozen=True)
class ListedMember:
    """A member in the member list of a cluster.

    Attributes:
        id: The member's ID.
        name: Name of its machine, or "" if the member has never started.
        url: Its peer URL.
        is_learner: The member copies the data, and does not vote yet.
    """

    id: int
    name: str
    url: str
    is_learner: bool = False


@dataclass(frozen=True)
class Quorum:
    """The view of a voting member, which a majority has just confirmed.

    Attributes:
        cluster: The cluster's ID, in hex.
        members: The member list.
        is_leader: This member leads the cluster.
        is_corrupt: etcd has found that this member's data differs from that of the others.
        retired: Peer URL -> generation of the finished update that has retired the machine.
        nodes: Names of some Kubernetes Nodes. They are only read until Origin.is_joined is true.
    """

    cluster: str
    members: tuple[ListedMember, ...]
    is_leader: bool = False
    is_corrupt: bool = False
    retired: Mapping[str, int] = field(default_factory=dict)
    nodes: tuple[str, ...] = ()

    def listed(self, url: str) -> ListedMember | None:
        """Return the member with this peer URL, if there is one."""
        return next((member for member in self.members if member.url == url), None)


@dataclass(frozen=True)
class MemberState:
    """All that an etcd machine knows about itself.

    Attributes:
        name: Name of the machine.
        roster: Name -> peer URL, for the members in its node files.
        generation: Generation of its node files.
        record: The record in its data folder.
        has_log: etcd's write-ahead log exists.
        revision: Its data has at least this revision. Before data is given up, etcd itself looks for more.
        is_running: etcd runs, with or without a majority.
        quorum: None unless the member votes in a living majority.
        remembered: ID of the cluster that the machine has joined last. It is stored outside of etcd's folder.
        objection: Why the machine doubts that the cluster is new, from its disk and its clock.
        ending: ID -> "may end although it has a majority", for the clusters that `nodebake recover` is replacing here.
        lineage: Lineage.to_json() of the highest generation that the machine has had.
        cluster_lineage: The same for its copy of the cluster's generation. Empty until it has such a copy.
    """

    name: str
    roster: Mapping[str, str]
    generation: int
    record: MemberRecord
    has_log: bool = False
    revision: int = 0
    is_running: bool = False
    quorum: Quorum | None = None
    remembered: str = ""
    objection: str = ""
    ending: Mapping[str, bool] = field(default_factory=dict)
    lineage: str = ""
    cluster_lineage: str = ""

    def refusal(self, head: Head | None) -> str:
        """Return why a cluster with this generation refuses the machine's node files, or ""."""
        highest = Head.parse(self.lineage)
        error = (
            ancestry.refusal(highest, ancestry.combine([head, Head.parse(self.cluster_lineage)])) if highest else None
        )
        return str(error or "")

    @property
    def url(self) -> str:
        """The machine's peer URL."""
        return self.roster[self.name]

    @property
    def has_data(self) -> bool:
        """True if the data folder belongs to a cluster, even if parts of the data are lost."""
        return self.has_log or self.record.has_voted or self.revision > 1

    @property
    def cluster(self) -> str:
        """ID of the cluster whose data the machine has. Empty without data, or if the ID is unknown."""
        if self.quorum:
            return self.quorum.cluster
        return self.record.origin.cluster if self.has_data else ""

    @property
    def is_only_member(self) -> bool:
        """True if the cluster had no other member, when this member last had a majority."""
        return self.record.members == (self.url,)

    @property
    def known_urls(self) -> set[str]:
        """Peer URLs of all etcd machines that this machine knows."""
        listed = [member.url for member in self.quorum.members] if self.quorum else []
        return {*self.roster.values(), *self.record.members, *self.record.contacts, *listed}


Answer = MemberState | str  # str: why there is no valid answer, such as "does not answer"


@dataclass(frozen=True)
class ClusterView:
    """An etcd cluster, as far as the answers show it.

    Attributes:
        id: The cluster's ID, in hex.
        machines: The machines that have its data. There is at least one.
    """

    id: str
    machines: tuple[MemberState, ...]

    @property
    def has_quorum(self) -> bool:
        """True if a majority lives."""
        return any(machine.quorum for machine in self.machines)

    @property
    def is_alive(self) -> bool:
        """True if a majority lives, or if most members run. These may be electing a leader, or may answer slowly."""
        running = {machine.url for machine in self.machines if machine.is_running}
        listings = [machine.record.members for machine in self.machines]
        return self.has_quorum or any(2 * len(running.intersection(urls)) > len(urls) for urls in listings)

    @property
    def has_served(self) -> bool:
        """False for a founding that no majority has completed."""
        records = [machine.record for machine in self.machines]
        return self.has_quorum or any(record.has_voted or record.origin.is_recovered for record in records)

    @property
    def is_stopped(self) -> bool:
        """True if all machines have stopped in favour of another cluster."""
        return all(machine.record.conflict for machine in self.machines)

    @property
    def revision(self) -> int:
        """The highest revision of any machine."""
        return max(machine.revision for machine in self.machines)

    @property
    def origin(self) -> Origin:
        """Return the cluster's origin. A member that has lost its record knows only the defaults."""
        return max((machine.record.origin for machine in self.machines), key=lambda origin: origin.first_revision)

    @property
    def replaces(self) -> dict[str, int]:
        """Origin.replaces of all machines together."""
        return highest_revisions(machine.record.origin.replaces for machine in self.machines)

    @property
    def head(self) -> Head | None:
        """The generation of the Kubernetes cluster, as these machines know it."""
        head = ancestry.combine(Head.parse(machine.cluster_lineage) for machine in self.machines)
        for highest in (Head.parse(machine.lineage) for machine in self.machines):
            head = head.advance(highest) if head else highest
        return head

    def rank(self, rival: ClusterView) -> tuple[bool, bool, int, bool]:
        """Return the key by which the higher of two unrelated clusters keeps serving.

        The first difference decides. A cluster that only its initial members have joined was probably bootstrapped by
        mistake. Next comes the newer generation, where a fork's number never counts, and then an operator's recovery.
        """
        head = self.head
        other = rival.head
        is_fork = head and other and (ancestry.refusal(head, other) or ancestry.refusal(other, head))
        numbers = [machine.generation for machine in self.machines if not (is_fork or machine.refusal(head))]
        origins = [machine.record.origin for machine in self.machines]
        return (
            self.has_served,
            any(origin.is_joined for origin in origins),
            max(numbers, default=0),
            any(origin.is_recovered for origin in origins),
        )

    @property
    def voters(self) -> list[tuple[MemberState, Quorum]]:
        """The machines that can speak for a living majority, with their views."""
        return [
            (machine, machine.quorum) for machine in self.machines if machine.quorum and not self.has_split(machine)
        ]

    def has_split(self, machine: MemberState) -> bool:
        """Return whether a machine continues another history under this cluster's ID.

        A snapshot from the time when the cluster had one member is a majority by itself, and etcd notices nothing.
        """
        growths = set(machine.record.origin.growths)
        others = [set(other.record.origin.growths) for other in self.machines]
        return any(other - growths and (machine.is_only_member or growths - other) for other in others)

    def has_ended(self, other: ClusterView) -> bool:
        """Return whether an operator has given up all that the other cluster has, in favour of this cluster."""
        return not other.is_alive and other.revision <= self.replaces.get(other.id, -1)

    def __str__(self) -> str:
        return f"the etcd cluster {self.id} on {', '.join(machine.name for machine in self.machines)}"


def answering(answers: Mapping[str, Answer]) -> list[MemberState]:
    """Return the states among the answers."""
    return [answer for answer in answers.values() if isinstance(answer, MemberState)]


def clusters_of(machines: Iterable[MemberState]) -> dict[str, ClusterView]:
    """Return ID -> cluster, for all clusters whose data is on these machines."""
    grouped: dict[str, list[MemberState]] = {}
    for machine in sorted(machines, key=lambda machine: machine.name):
        if machine.cluster:
            grouped.setdefault(machine.cluster, []).append(machine)
    return {cluster: ClusterView(cluster, tuple(group)) for cluster, group in grouped.items()}


def highest_revisions(mappings: Iterable[Mapping[str, int]]) -> dict[str, int]:
    """Merge mappings of cluster ID -> revision, and keep the highest revision of each cluster."""
    merged: dict[str, int] = {}
    for mapping in mappings:
        for cluster, revision in mapping.items():
            merged[cluster] = max(revision, merged.get(cluster, 0))
    return merged


def token(founders: Mapping[str, str]) -> str:
    """Return --initial-cluster-token. Other disks give other IDs, so etcd never mixes the data of two foundings."""
    return hashlib.sha256(json.dumps(founders, sort_keys=True).encode()).hexdigest()


def member_id(url: str, founders: Mapping[str, str]) -> int:
    """Return the ID that etcd gives an initial member (computeMemberID in etcd's membership/member.go, v3.7)."""
    return _short_hash(f"{url}{token(founders)}".encode())


def cluster_id(founders: Mapping[str, str]) -> str:
    """Return the ID that etcd gives a new cluster, in hex (genID in etcd's membership/cluster.go, v3.7)."""
    members = sorted(member_id(url, founders) for url in founders)
    return f"{_short_hash(b''.join(member.to_bytes(8) for member in members)):x}"


def _short_hash(content: bytes) -> int:
    return int.from_bytes(hashlib.sha1(content, usedforsecurity=False).digest()[:8])


_STATE = Reader(MemberState, "the state of an etcd machine", CHECK_VERSIONS, required=("record", "quorum"))


def parse_state(text: str | bytes) -> MemberState:
    """Return the state that another machine has sent, or raise UnreadableRecord."""
    state = _STATE.parse(text)
    for lineage in (state.lineage, state.cluster_lineage):  # so that no decision has to handle an error
        Head.parse(lineage)
    return state
