"""Clone and copy the claims of a running update, and record that for a rollback: nodebake save-for-rollback

The coordinator runs this program (coordinator/data_saver.py), and shows its last line of output. At the end, that line
is the reason of a failure, a warning, or empty.
"""

from __future__ import annotations

import logging
import signal
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime

from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Method
from nodebake.protocol.errors import AgentError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.rollout import Rollout
from nodebake.protocol.updates.target import ClusterTarget

from ....backup import before_update, node_client
from ....backup.before_update import Outcome
from ....backup_store import bound_claims
from ....backup_store.bound_claims import Claim
from ....controller import stored_approvals
from ....controller.objects.checkpoint import Checkpoint, Kind
from ....etcd import backup_target
from ....host.identity import identity
from ....host.log import abbreviate, printable, short_reason
from ....host.system import System
from ....kube import masters
from ....kube.as_node import is_ready
from ....kube.client import Api
from ....volumes.directory import LocalVolume
from . import earlier_data, volume_obstacles
from .earlier_data import EarlierData

log = logging.getLogger(__name__)

_PODS_S = 300  # for pods to run again after their machine's turn
_POLL_S = 2


class Selection:
    """The claims of the namespaces that an update changes. The constructor raises ApiError or OSError.

    Attributes:
        claims: All claims of the cluster.
        affected: The claims in these namespaces.
        chosen: The affected claims that can get a clone or a copy.
    """

    def __init__(self, system: System, api: Api, namespaces: Collection[str]) -> None:
        self.has_target = bool(system.exists(paths.BACKUP_TARGET))
        self.claims = bound_claims.read(api, True)  # a clone needs no target
        self.affected = [claim for claim in self.claims if claim.namespace in namespaces]
        self.chosen = [
            claim for claim in self.affected if claim.is_covered and (self.has_target or LocalVolume.of(claim.volume))
        ]

    def attempted(self, api: Api, target: ClusterTarget) -> set[str]:
        """Return the claims that an earlier plan may have migrated."""
        try:
            records = earlier_data.read(Checkpoint(api, target.rollback_build)) if target.rollback_build else {}
        except UnreadableRecord as error:  # the records stay, so their clones must stay too
            log.warning("%s", error)
            return {claim.name for claim in self.chosen}
        return {name for name, record in records.items() if not record.has_returned and record.plan != target.sequence}


def main(attempt: str) -> ExitCode:
    """Run the program for a Rollout.attempt_id."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(ExitCode.FAILURE))  # the pods and the lease are given up
    return run(System(), attempt)


def run(system: System, attempt: str) -> ExitCode:
    """Save the data, and return whether the applications may change now."""
    try:
        with masters.connect(system) as api, node_client.connections(api, is_restore=False):
            warning = _save(system, api, attempt)
    except (AgentError, OSError) as error:
        print(printable(error, 2000))
        return ExitCode.FAILURE
    print(printable(warning, 1000))
    return ExitCode.OK


def _save(system: System, api: Api, attempt: str) -> str:
    """Return a warning, or ""."""
    rollout, target, namespaces = _read_order(api, attempt)
    warnings = []

    def require_force(problem: str) -> None:
        if not (rollout.is_forced and rollout.has_unsaved_data):
            raise AgentError(problem)
        warnings.append(problem)

    if restore := volume_obstacles.unfinished_restore(api):
        require_force(restore)
    deadline = time.monotonic() + (_PODS_S if rollout.batch_reboots or rollout.workloads else 0)
    while _has_starting_pods(selection := Selection(system, api, namespaces)) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    names = [claim.name for claim in selection.chosen]
    attempted = selection.attempted(api, target)
    rollback_generation = target.rollback_build.number if target.rollback_build else None
    outcomes = {}
    mixed: dict[str, str] = {}
    for outcome in before_update.take(
        system, names, rollback_generation, target.build.number, attempted=attempted, mixed=mixed
    ):
        outcomes[outcome.name] = outcome
        log.info("%s", _describe(outcome))
        print(_describe(outcome))
    kept = {name: outcome for name, outcome in outcomes.items() if outcome.clone or outcome.copy}
    missing = [name for name in names if name not in kept and name not in attempted]
    if missing and (selection.has_target or target.rollback_build):  # a clone serves only a rollback
        require_force(_describe_missing(missing, outcomes, selection.chosen))
    if selection.has_target and (cloned := [name for name, outcome in kept.items() if not outcome.copy]):
        warnings.append(f"cloned, but not copied to the backup target: {abbreviate(cloned)}")
    if apart := sorted(mixed):
        warnings.append(f"not saved at one instant: {abbreviate(apart)} ({printable(mixed[apart[0]], 300)})")
    records = {
        claim.name: _record_of(system, claim, kept.get(claim.name), is_mixed=claim.namespace in mixed)
        for claim in selection.affected
        if claim.name not in attempted and claim.coverage.method != Method.OPTED_OUT
    }
    _read_order(api, attempt)
    try:
        _record(api, target, records)
    except (AgentError, OSError) as error:  # the update may repair a webhook that refuses Secrets
        require_force(f"a rollback could not name the copies, for lack of undo records: {short_reason(error)}")
    return "; ".join(warnings)


def _read_order(api: Api, attempt: str) -> tuple[Rollout, ClusterTarget, Sequence[str]]:
    rollout = stored_approvals.rollout(api)
    if not (rollout and rollout.attempt_id == attempt and rollout.saves_data and rollout.target and rollout.unsaved):
        raise AgentError("the rollout has changed in the meantime")
    return rollout, rollout.target, rollout.unsaved.namespaces


def _has_starting_pods(selection: Selection) -> bool:
    """Return whether a backup command would fail only because its application is not running yet."""
    commands = [claim for claim in selection.chosen if claim.coverage.method == Method.COMMAND]
    return not all(any(map(is_ready, claim.pods)) for claim in commands if claim.pods)


def _describe(outcome: Outcome) -> str:
    return printable("; ".join(outcome.describe().splitlines()), 1000)


def _describe_missing(names: Sequence[str], outcomes: Mapping[str, Outcome], claims: Sequence[Claim]) -> str:
    text = f"there is no new, consistent copy of {abbreviate(names)}"
    if names[0] in outcomes:
        text += f" ({_describe(outcomes[names[0]])})"
    if volume := next(LocalVolume.of(claim.volume) for claim in claims if claim.name == names[0]):
        text += f". If {volume.node} lacks space, see: kubectl nodebake free --dry-run --node {volume.node}"
    return text


def _record(api: Api, target: ClusterTarget, records: Mapping[str, EarlierData]) -> None:
    """Record each claim, also without a copy: after a failed update, a later copy may have migrated data."""
    if target.rollback_build is None:
        return
    checkpoint = Checkpoint(api, target.rollback_build)
    for name, record in records.items():
        checkpoint.forget(Kind.COPY, name)  # the note that its data has returned, or an interrupted attempt
        checkpoint.save(Kind.COPY, name, record._replace(plan=target.sequence).document())


def _record_of(system: System, claim: Claim, outcome: Outcome | None, *, is_mixed: bool) -> EarlierData:
    if outcome is None:
        text = f"NOT COPIED. Its last good copy was {claim.result.last_good or 'unknown'}"
        return EarlierData(text, time=time.time())
    # The other control planes may lack a mounted disk.
    is_local = outcome.copy and backup_target.mount_point(system)
    doubt = " (its namespace's data is NOT FROM ONE INSTANT)" if is_mixed else ""
    return EarlierData(
        text=f"its data of {datetime.fromtimestamp(outcome.time, UTC):%Y-%m-%d %H:%M:%S} UTC{doubt}",
        id=outcome.copy.id if outcome.copy else "",
        node=identity(system).node if is_local else "",
        clone=outcome.trace.clone,
        fingerprint=outcome.trace.fingerprint,
        time=outcome.time,
    )
