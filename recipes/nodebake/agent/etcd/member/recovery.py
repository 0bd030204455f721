"""Decide what `nodebake recover` recommends, and which clusters it replaces. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from nodebake.protocol import versions

from ..client import EtcdError
from .decide import RECOVER
from .state import MemberRecord, MemberState, Origin, cluster_id, clusters_of, highest_revisions, member_id


class CandidateKind(StrEnum):
    """The location of a candidate's data."""

    MEMBER = "member"
    SET_ASIDE = "set aside"
    BACKUP = "backup"
    EMPTY = "empty"


@dataclass(frozen=True)
class Candidate:
    """Data from which a cluster can continue.

    Attributes:
        kind: Where the data is.
        machine: Name of the machine that has the data.
        name: The argument of `nodebake recover` that selects the candidate.
        cluster: ID of the cluster that wrote the data, or "" if it is unknown.
        revision: The data's last revision, or None if it is unknown.
        written: Time of the last write, in seconds since 1970 by that machine's clock. No decision depends on it.
        kubernetes: Version of Kubernetes that wrote the data, or "" if it is unknown.
        keys: Names of the keys with which its Secrets are encrypted.
        problem: Why etcd cannot read all of the data, or "".
    """

    kind: CandidateKind
    machine: str
    name: str
    cluster: str = ""
    revision: int | None = None
    written: float = 0
    kubernetes: str = ""
    keys: tuple[str, ...] = ()
    problem: str = ""


@dataclass(frozen=True)
class RecoveryPlan:
    """The effect of a recovery, to which an operator agrees.

    Attributes:
        candidate: The data that the cluster continues with.
        replaced: ID -> highest known revision, for each cluster that the recovery ends.
        running: IDs of the replaced clusters that have a majority. The operator has to type each ID.
        diverged: IDs of the replaced clusters that lose their side of a split. The operator has to type these too.
        keeps_running: The candidate is a member of a working cluster, which continues without an interruption.
    """

    candidate: Candidate
    replaced: Mapping[str, int]
    running: frozenset[str]
    diverged: frozenset[str]
    keeps_running: bool

    @property
    def ending(self) -> dict[str, bool]:
        """MemberState.ending while the plan is carried out."""
        return {cluster: cluster in self.running for cluster in self.replaced}

    def is_decided(self, machines: Sequence[MemberState]) -> bool:
        """Return whether the replaced clusters have stopped, or one of them has unexpectedly got a majority."""
        members = [machine for machine in machines if machine.cluster in self.replaced]
        has_returned = any(member.quorum and member.cluster not in self.running for member in members)
        return has_returned or not any(member.is_running for member in members)


def recommend(machines: Sequence[MemberState], candidates: Sequence[Candidate]) -> Candidate | None:
    """Return the candidate that loses least. None if there is no data, or if etcd works and has no rival.

    Args:
        machines: The states of all machines that answer. Of equal candidates, that of the first machine wins.
        candidates: The candidates of these machines.

    Raises:
        EtcdError: Only an operator can choose, because other data has or may have writes that the best data lacks.
    """
    best = _best(machines, candidates)
    proposal = plan(machines, candidates, best) if best else None
    if proposal and proposal.diverged:
        raise EtcdError(
            "cannot recommend a candidate: etcd has split, and keeping one side loses the writes of the other",
            f"Find out which side your clients have used. Run on a member of that side: {RECOVER} MACHINE",
        )
    if proposal and proposal.keeps_running:
        return best if proposal.replaced else None
    for candidate in candidates:
        if _may_be_newer(candidate, proposal) and not _has_rejoined(candidate, candidates):
            raise EtcdError(
                f"cannot recommend a candidate: {candidate.name} on {candidate.machine} may have the newest data, "
                f"but {candidate.problem or 'its revision or its cluster is unknown'}",
                f"Choose from the list: {RECOVER} CANDIDATE",
            )
    return best


def _may_be_newer(candidate: Candidate, proposal: RecoveryPlan | None) -> bool:
    """Return whether a candidate that cannot be compared may have writes that the proposal loses."""
    if proposal is None:
        return candidate.revision is None
    if candidate is proposal.candidate or candidate.cluster not in ("", *proposal.replaced):
        return False
    if candidate.revision is None:
        return True
    return candidate.kind == CandidateKind.MEMBER and bool(candidate.problem or not candidate.cluster)


def _has_rejoined(folder: Candidate, candidates: Sequence[Candidate]) -> bool:
    """Return whether a member has set this data aside, and has then copied newer data from the same cluster."""
    return folder.kind == CandidateKind.SET_ASIDE and any(
        other.name == folder.machine and other.cluster == folder.cluster and other.revision not in (None, 0, 1)
        for other in candidates
    )


def _best(machines: Sequence[MemberState], candidates: Sequence[Candidate]) -> Candidate | None:
    clusters = clusters_of(machines).values()
    active = [cluster for cluster in clusters if not cluster.is_stopped]
    working = {cluster.id for cluster in active if cluster.has_quorum}
    stopped = {cluster.id for cluster in clusters if cluster.is_stopped}
    replaced = {name for cluster in active for name in cluster.replaces}
    # A founding that no other machine has joined may be wrong, although it works.
    wanted = {state.cluster for state in machines if state.record.origin.is_joined or state.record.origin.is_recovered}
    # A recovery raises the revision, so the backups of an abandoned recovery would otherwise win for ever.
    latest = {name for machine in machines for name in (machine.cluster, machine.remembered) if name}

    def merit(candidate: Candidate) -> tuple[bool, bool, bool, int | None, bool, bool]:
        is_member = candidate.kind == CandidateKind.MEMBER
        return (
            is_member and candidate.cluster in working & wanted,
            candidate.cluster not in stopped | replaced,
            candidate.cluster in latest,
            0 if candidate.cluster in working else candidate.revision,  # its members have the same data in a moment
            is_member,
            candidate.machine == machines[0].name,
        )

    with_data = [candidate for candidate in candidates if candidate.revision and candidate.revision > 1]
    return max(with_data, key=merit, default=None)


def describe_sides(machines: Sequence[MemberState], candidates: Sequence[Candidate]) -> list[str]:
    """Return a line for each cluster. If there are several, it has the cluster's writes since the split."""
    clusters = clusters_of(machines)
    revisions = _last_revisions(machines, candidates)
    inherited = highest_revisions(cluster.origin.inherits for cluster in clusters.values())
    lines = []
    for name, cluster in clusters.items():
        line = f"Found {cluster}. It has {'a' if cluster.has_quorum else 'no'} majority."
        if len(clusters) > 1:
            count = str(max(revisions[name] - inherited.get(name, cluster.origin.first_revision), 0))
            if _is_incomplete(name, candidates):
                count = "unknown"
            elif any(other.partition("-")[0] == name.partition("-")[0] for other in clusters.keys() - {name}):
                count = f"at most {count}"  # nothing records the revision of a machine's snapshot
            line += f" Writes since the split: {count}."
        lines.append(line)
    return lines


def _last_revisions(machines: Sequence[MemberState], candidates: Sequence[Candidate]) -> dict[str, int]:
    """Return ID -> highest known revision, for each cluster."""
    sources: list[MemberState | Candidate] = [*machines, *candidates]
    return highest_revisions({source.cluster: source.revision} for source in sources if source.revision is not None)


def _is_incomplete(cluster: str, candidates: Sequence[Candidate]) -> bool:
    """Return whether a member of a cluster may have writes after the highest known revision."""
    return any(other.problem and other.kind == CandidateKind.MEMBER for other in candidates if other.cluster == cluster)


def plan(machines: Sequence[MemberState], candidates: Sequence[Candidate], chosen: Candidate) -> RecoveryPlan:
    """Return the effect of continuing with the chosen candidate."""
    clusters = clusters_of(machines)
    working = {name for name, cluster in clusters.items() if cluster.has_quorum}
    is_working_member = chosen.kind == CandidateKind.MEMBER and chosen.cluster in working
    keeps_running = is_working_member and not clusters[chosen.cluster].is_stopped
    names = {*clusters, *(machine.remembered for machine in machines), chosen.cluster} - {""}
    if keeps_running:
        names.remove(chosen.cluster)
    revisions = _last_revisions(machines, [chosen, *candidates])
    replaced = {name: revisions.get(name, 0) for name in sorted(names)}
    given_up = clusters[chosen.cluster].replaces if chosen.cluster in clusters else {}
    diverged = {
        name
        for name in names - {chosen.cluster}
        if replaced[name] > given_up.get(name, 1) or _is_incomplete(name, candidates)
    }
    if diverged and chosen.cluster in replaced and chosen.revision != replaced[chosen.cluster]:
        diverged.add(chosen.cluster)  # older data loses the writes of both sides
    return RecoveryPlan(chosen, replaced, frozenset(working & names), frozenset(diverged), keeps_running)


def check_usable(candidate: Candidate, kubernetes: str, keys: Collection[str] | None) -> None:
    """Check that this machine's Kubernetes can read a candidate.

    Args:
        candidate: The chosen candidate.
        kubernetes: This machine's version of Kubernetes.
        keys: Names of this machine's encryption keys. None if the machine runs no API server.

    Raises:
        EtcdError: The data is unreadable, or needs another key or a newer version.
    """
    if candidate.revision is None and candidate.kind != CandidateKind.EMPTY:
        raise EtcdError(f"cannot recover from {candidate.name}: {candidate.problem}", "Fix that, or choose other data")
    remedy = (
        "Copy the newest update bundle with its blobs/ to each control plane and etcd machine, and run: "
        f"sudo nodebake apply BUNDLE. Then run again: {RECOVER}"
    )
    if keys is not None and (missing := sorted(set(candidate.keys) - set(keys))):
        raise EtcdError(
            f"cannot recover from {candidate.name}: its Secrets are encrypted with the key {', '.join(missing)}, "
            f"and this machine has only {', '.join(sorted(keys))}",
            remedy,
        )
    if candidate.kubernetes and versions.distance(kubernetes, candidate.kubernetes) > 0:
        raise EtcdError(
            f"cannot recover from {candidate.name}: Kubernetes {candidate.kubernetes} has written the data, "
            f"and this machine has only {kubernetes}",
            remedy,
        )


def conclude(agreed: RecoveryPlan, machines: Sequence[MemberState], number: str) -> MemberRecord:
    """Return the record with which this machine continues.

    Args:
        agreed: The plan to which the operator has agreed.
        machines: The states after the members of the replaced clusters have stopped. This machine is the first.
        number: A new disk number.

    Raises:
        EtcdError: The recovery would now lose more than the operator has agreed to.
    """
    local = machines[0]
    clusters = clusters_of(machines)
    kept = agreed.candidate.cluster if agreed.keeps_running else ""
    final = {name: cluster.revision for name, cluster in clusters.items() if name != kept}
    has_grown = any(final[name] > agreed.replaced.get(name, -1) for name in final.keys() - agreed.running)
    is_serving = any(clusters[name].has_quorum for name in final)
    is_candidate_gone = agreed.candidate.kind == CandidateKind.MEMBER and local.cluster != agreed.candidate.cluster
    if has_grown or is_serving or is_candidate_gone:
        raise EtcdError(
            "cannot recover etcd: its state has changed since the list of candidates was printed",
            f"No data was replaced. To see the current state, run again: {RECOVER}",
        )
    replaces = highest_revisions([agreed.replaced, final, *(cluster.replaces for cluster in clusters.values())])
    if agreed.keeps_running:
        replaces.pop(kept, None)
        return replace(local.record, origin=replace(local.record.origin, replaces=replaces), conflict="")
    has_data = agreed.candidate.kind != CandidateKind.EMPTY
    founders = {local.url: number}
    origin = Origin(cluster_id(founders), founders, is_recovered=True, is_joined=has_data, replaces=replaces)
    source = agreed.candidate
    if source.revision is not None:
        earlier = clusters[source.cluster].origin.inherits if source.cluster in clusters else {}
        origin = replace(origin, inherits={**earlier, source.cluster: source.revision})
    return MemberRecord(number, origin, member_id(local.url, founders), has_voted=has_data)
