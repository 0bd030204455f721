"""Implement `nodebake recover`: an operator chooses the data with which etcd continues."""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from pathlib import Path

from nodebake.protocol import paths, versions
from nodebake.protocol.tables import table
from nodebake.protocol.typed_json import CHECK_VERSIONS, Reader

from ...host.question import confirm
from ...host.system import run
from .. import backups, database
from ..client import PEER, EtcdError, revision_of
from . import data, observe, peers, recovery, replay
from .decide import RECOVER, describe_silence
from .recovery import Candidate, CandidateKind, RecoveryPlan
from .state import MemberRecord, MemberState, answering

log = logging.getLogger(__name__)

_CANDIDATES = Reader(list[Candidate], "the data that an etcd machine offers", CHECK_VERSIONS)

_STOP_S = 120
_JOIN_S = 600


def recover(name: str, choice: str | None, *, yes: bool, ended: Collection[str]) -> bool:
    """List the candidates, ask, and continue with one of them. Return whether that was a backup.

    Args:
        name: Name of this machine.
        choice: Name of a candidate, or the path of a backup. None for the recommended candidate.
        yes: Do not ask whether to continue.
        ended: IDs of clusters that may be ended although they have a majority, or writes since a split.

    Raises:
        EtcdError: The recovery is refused, and nothing has changed. Or not all members have got the data.
    """
    local = observe.state(name, PEER)
    answers = peers.ask_all(local, PEER)
    machines = [local, *answering(answers)]
    for machine in machines:
        if machine.ending:
            raise EtcdError(
                f"cannot recover etcd: `nodebake recover` is running on {machine.name}", "Wait until it finishes"
            )
    candidates = _all_candidates(machines, must_be_complete=choice is None)
    recommended = None
    try:
        if choice is None:
            recommended = recovery.recommend(machines, candidates)
    finally:  # without a recommendation, the operator chooses from this list
        _print_candidates(machines, candidates, recommended)
        if silence := describe_silence(local, answers):
            print(f"Warning: {silence}. Such a machine may have newer data, or may be part of a working majority.")
    if choice is None and recommended is None and any(machine.quorum for machine in machines):
        print(f"etcd is working and needs no recovery. To return to earlier data: {RECOVER} CANDIDATE")
        return False
    with ExitStack() as stack:
        chosen = _choose(name, choice, candidates, recommended)
        snapshot = None
        if chosen.kind == CandidateKind.BACKUP:
            chosen, snapshot = _open_backup(chosen, stack)
        plan = recovery.plan(machines, candidates, chosen)
        if plan.keeps_running and not plan.replaced:
            raise EtcdError(f"cannot recover from {chosen.name}: its etcd cluster works, and there is no other cluster")
        if not plan.keeps_running:
            recovery.check_usable(chosen, versions.installed()["kubernetes"], _encryption_keys())
        _print_plan(plan, chosen)
        _confirm(plan, yes=yes, ended=ended)
        cluster = _carry_out(name, plan, snapshot)
    log.info("waiting until all running etcd machines have joined the cluster %s", cluster)
    _wait(
        name,
        lambda states: all(state.quorum and state.cluster == cluster for state in states if _is_wanted(state, states)),
        _JOIN_S,
        f"cannot finish the recovery: the etcd cluster {cluster} runs, but not all etcd machines have joined it",
    )
    print(f"etcd is recovered, and has the cluster ID {cluster}. Machines that are off join when they are powered on.")
    return snapshot is not None


def _is_wanted(machine: MemberState, machines: Sequence[MemberState]) -> bool:
    return not any(other.quorum and machine.url in other.quorum.retired for other in machines)


def _all_candidates(machines: Sequence[MemberState], *, must_be_complete: bool) -> list[Candidate]:
    """Return the candidates of these machines. This machine is the first."""
    log.info("checking the data of all etcd machines that answer")
    candidates = observe.candidates(machines[0].name)
    if must_be_complete:  # only root has the key, so other machines list their backups as they were written
        newest = next((candidate for candidate in candidates if candidate.kind == CandidateKind.BACKUP), None)
        candidates = [_verified(candidate) if candidate is newest else candidate for candidate in candidates]
    names = {peer.url: peer.name for peer in machines[1:]}
    for url, listed in peers.ask(names, peers.CANDIDATES, _CANDIDATES.parse, PEER).items():
        if not isinstance(listed, str):
            candidates += listed
        elif must_be_complete:  # that machine may have the newest data
            raise EtcdError(
                f"cannot list the data and the backups of {names[url]}: the machine {listed}",
                f"Try again, or choose without a recommendation: {RECOVER} CANDIDATE",
            )
        else:
            print(f"Warning: the list lacks the data and the backups of {names[url]}, because the machine {listed}.")
    return candidates


def _verified(backup: Candidate) -> Candidate:
    with ExitStack() as stack:
        try:
            return _open_backup(backup, stack)[0]
        except EtcdError as error:
            return replace(backup, revision=None, problem=error.reason)


def _print_candidates(
    machines: Sequence[MemberState], candidates: Sequence[Candidate], recommended: Candidate | None
) -> None:
    for line in recovery.describe_sides(machines, candidates):
        print(line)
    rows = [("CANDIDATE", "REVISION", "AGE", "DETAILS")]
    for candidate in sorted(candidates, key=lambda candidate: -(candidate.revision or math.inf)):
        name = _short_name(candidate) + (" *" if candidate is recommended else "")
        details = [
            f"{candidate.kind} on {candidate.machine}",
            f"cluster {candidate.cluster or '?'}",
            f"Kubernetes {candidate.kubernetes or '?'}",
        ]
        if candidate.keys:
            details.append(f"keys {' '.join(candidate.keys)}")
        if candidate.problem:
            details.append(candidate.problem)
        rows.append((name, str(candidate.revision or "?"), _age(candidate) or "?", ", ".join(details)))
    if candidates:
        print(table(rows))
    if recommended:
        print(f"Recommended (*): {recommended.name} on {recommended.machine}.")


def _short_name(candidate: Candidate) -> str:
    """Return a name that can be copied from one line. The path of a backup is longer than a line."""
    return candidate.name.removeprefix(f"{paths.ETCD_BACKUPS}/")


def _age(candidate: Candidate) -> str:
    minutes = int(time.time() - candidate.written) // 60
    if minutes < -1:  # one of the clocks is wrong
        return ""
    if minutes < 120:
        return f"{max(minutes, 0)} min"
    return f"{minutes // 60} h" if minutes < 48 * 60 else f"{minutes // (24 * 60)} days"


def _choose(name: str, choice: str | None, candidates: Sequence[Candidate], recommended: Candidate | None) -> Candidate:
    if choice == CandidateKind.EMPTY:
        return Candidate(CandidateKind.EMPTY, name, choice)
    chosen = recommended
    if choice is not None:
        chosen = next((candidate for candidate in candidates if Path(candidate.name) == Path(choice)), None)
        if (chosen is None or chosen.machine != name) and Path(choice).is_file():
            return Candidate(CandidateKind.BACKUP, name, choice)
        chosen = chosen or next((candidate for candidate in candidates if _short_name(candidate) == choice), None)
    if chosen is None:
        raise EtcdError(
            f"cannot recover etcd: {choice} is neither a candidate nor a file"
            if choice
            else "cannot recover etcd: no machine that answers has data or a backup",
            f"Copy a backup to this machine, and run: {RECOVER} FILE. "
            f"Only to start without any Kubernetes objects, run: {RECOVER} {CandidateKind.EMPTY}",
        )
    if chosen.machine != name:
        raise EtcdError(
            f"cannot recover etcd on {name}: the data is on {chosen.machine}",
            f"Run on {chosen.machine}: {RECOVER} {chosen.name}",
        )
    return chosen


def _open_backup(candidate: Candidate, stack: ExitStack) -> tuple[Candidate, Path]:
    """Return a backup of this machine with all its facts, and its snapshot."""
    log.info("decrypting and verifying the backup %s", candidate.name)
    snapshot = stack.enter_context(backups.opened(Path(candidate.name)))
    revision_of(snapshot)  # checks all pages
    contents = database.inspect(snapshot)
    contents = replace(contents, cluster=candidate.cluster or contents.cluster)
    return replace(candidate, **asdict(contents)), snapshot


def _encryption_keys() -> list[str] | None:
    with suppress(FileNotFoundError):
        return re.findall(r'\bname"?: "?([\w-]+)', Path(paths.ENCRYPTION_CONFIGURATION).read_text())
    return None


def _print_plan(plan: RecoveryPlan, chosen: Candidate) -> None:
    if chosen.kind == CandidateKind.EMPTY:
        print("etcd will start without any Kubernetes objects.")
    else:
        print(f"etcd will continue with {chosen.name}: cluster {chosen.cluster or '?'}, revision {chosen.revision}.")
    for cluster, revision in plan.replaced.items():
        if cluster != chosen.cluster:
            loss = "all its changes that the chosen data lacks"
        else:
            loss = f"all changes after revision {chosen.revision}, even if no machine that answers has them"
        print(f"This replaces the etcd cluster {cluster}, whose last known revision is {revision}. Lost: {loss}.")
    if plan.replaced:
        print(f"Members keep their data in {paths.ETCD_DATA}/before-*. To undo the recovery, choose such a directory.")
    if chosen.keys and not plan.keeps_running and _encryption_keys() is None:
        print(
            f"Warning: Secrets are only readable if {paths.ENCRYPTION_CONFIGURATION} on each control plane has "
            f"the key {', '.join(chosen.keys)}. This machine cannot check that."
        )


def _confirm(plan: RecoveryPlan, *, yes: bool, ended: Collection[str]) -> None:
    for cluster in sorted((plan.running | plan.diverged) - set(ended)):
        reason = "has a majority" if cluster in plan.running else "has writes that the chosen data lacks"
        if yes or not confirm(f"The etcd cluster {cluster} {reason}. End it, and lose its writes?", [cluster]):
            raise EtcdError(
                f"cannot recover etcd without ending the etcd cluster {cluster}, which {reason}",
                f"Nothing was changed. To end that cluster and lose its changes, add: --end-cluster {cluster}",
            )
    if not confirm("Continue?", yes=yes):
        raise EtcdError("cannot recover etcd without confirmation", "Nothing was changed. Answer y, or add: --yes")


def _carry_out(name: str, plan: RecoveryPlan, snapshot: Path | None) -> str:
    """Stop the replaced clusters, put the chosen data in place, and return the ID of the cluster that continues."""
    with data.announce_ending(plan.ending):
        log.info("waiting until the members of the replaced etcd clusters have stopped")
        if not plan.keeps_running:  # nodebake-heal.service would do that only after some seconds
            data.stop_etcd()
        machines = _wait(
            name,
            plan.is_decided,
            _STOP_S,
            "cannot recover etcd: members of the replaced cluster did not stop. No data was replaced",
        )
        record = recovery.conclude(plan, machines, data.new_number())
        if plan.keeps_running:
            data.change_record(lambda stored: record if stored.number == record.number else stored)
        else:
            _stage(record, plan.candidate, snapshot)
            data.stop_etcd()  # in case it runs with data of an unknown cluster
        run(["systemctl", "--no-block", "start", "etcd.service", "nodebake-heal.service"])  # they may be stopped
        cluster = record.origin.cluster
        local, *_ = _wait(
            name,
            lambda states: states[0].cluster == cluster and bool(states[0].quorum or states[0].record.conflict),
            _JOIN_S,
            "cannot finish the recovery: the data is in place, but etcd does not start on this machine",
        )
    if local.record.conflict:
        raise EtcdError(f"cannot finish the recovery: {local.record.conflict}", f"To choose a cluster, run: {RECOVER}")
    return cluster


def _stage(record: MemberRecord, chosen: Candidate, snapshot: Path | None) -> None:
    if snapshot or chosen.revision is None:  # a backup, or `empty`
        data.stage(record, chosen.machine, snapshot, is_snapshot=True)
        return
    with replay.replayed(data.FOLDER if chosen.kind == CandidateKind.MEMBER else Path(chosen.name)) as result:
        if result.contents.revision is None or result.contents.revision < chosen.revision:
            raise EtcdError(
                f"cannot recover from {chosen.name}: etcd cannot read the data up to revision {chosen.revision}",
                f"No data was replaced. To see the current state, run again: {RECOVER}",
            )
        data.stage(record, chosen.machine, result.file, is_snapshot=False)


def _wait(name: str, is_done: Callable[[list[MemberState]], bool], seconds: float, problem: str) -> list[MemberState]:
    """Return the states of all machines that answer, as soon as they meet a condition. This machine is the first."""
    end = time.monotonic() + seconds
    while True:
        local = observe.state(name, PEER)
        machines = [local, *answering(peers.ask_all(local, PEER))]
        if is_done(machines):
            return machines
        if time.monotonic() > end:
            raise EtcdError(problem, "To see why, run on each etcd machine: sudo nodebake status")
        time.sleep(1)
