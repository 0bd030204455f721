"""Keep the data of the claims that an update may change, so that a rollback can return it (data_rollback.py)."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from datetime import UTC, datetime

from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Method
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.target import Build, ClusterTarget

from ....backup import before_update
from ....backup_store import bound_claims
from ....backup_store.bound_claims import Claim
from ....controller.objects.checkpoint import Checkpoint, Kind
from ....etcd import backup_target
from ....host.identity import identity
from ....host.log import printable, short_reason
from ....host.system import System
from ....kube import masters
from ....volumes.directory import LocalVolume
from .. import confirmation
from ..confirmation import Risk
from . import earlier_data, volume_obstacles
from .earlier_data import EarlierData

_CONTINUE = "continue"


class VolumePlan:
    """The part of an update's plan that is about volumes. All methods raise ApiError or OSError.

    Args:
        current: The target before this plan.
        target: The proposed target.
        namespaces: The namespaces in which the update may change data.
        is_urgent: The update revokes credentials or rotates keys, so it must not wait for a copy or a restore.

    Raises:
        UpdateError: A restore has not finished.
    """

    def __init__(
        self,
        system: System,
        current: ClusterTarget,
        target: ClusterTarget,
        namespaces: Collection[str],
        *,
        is_urgent: bool,
    ) -> None:
        self._system = system
        self._target = target
        self._is_urgent = is_urgent
        self._has_target = bool(system.exists(paths.BACKUP_TARGET))
        with masters.connect(system) as api:
            self._claims = bound_claims.read(api, True)  # a clone needs no target
            self._restore = volume_obstacles.unfinished_restore(api)
        if self._restore and not is_urgent:
            raise UpdateError(f"cannot start the update: {self._restore}")
        self._affected = [claim for claim in self._claims if claim.namespace in namespaces]
        self._chosen = [claim for claim in self._affected if self._can_keep(claim)]
        way_back = target.way_back
        self._begins_again = way_back is not None and _begins_again(current, way_back)
        self._attempted = self._recorded(way_back) if way_back and not self._begins_again else set()
        self._outcomes: dict[str, before_update.Outcome] = {}

    def describe(self) -> Iterator[str]:
        """Yield the lines of the plan."""
        uncovered = defaultdict(list)
        for claim in self._claims:
            if not self._has_target and claim.coverage.method != Method.OPTED_OUT:
                uncovered["the cluster has no backup target"].append(claim.name)
            elif claim.coverage.reason:
                uncovered[claim.coverage.reason].append(claim.name)
        for reason, names in uncovered.items():
            yield f"warning: no backup covers {', '.join(names)}: {reason}"
        kept = self._names if self._has_target or self._expects_clones else ()
        if names := [claim.name for claim in self._affected if claim.name not in kept]:
            yield f"WARNING: not copied, so nothing can undo what this update does to the data: {', '.join(names)}"
        if self._is_urgent and kept:
            yield (
                "WARNING: this update revokes credentials or rotates keys, so it does not wait for copies. To take them"
                f" first, decline the plan, and run: kubectl nodebake backup volumes {' '.join(self._names)}"
            )
        if self._is_urgent or not kept:
            return
        verb = "copied first" if self._has_target else "cloned first on its node"
        for claim in self._chosen:
            if claim.name in self._attempted and not self._has_target:
                yield f"not cloned again, because a rollback also undoes the previous update: {claim.name}"
            elif claim.coverage.method == Method.COMMAND:
                yield f"{verb}, with its application's command: {claim.name}"
            else:
                yield f"{verb}, with a short pause if its files keep changing: {claim.name}"

    def risks(self) -> Iterator[Risk]:
        """Yield what an urgent update does not wait for."""
        if self._restore:
            yield Risk(self._restore, _CONTINUE)
        if self._is_urgent and self._missing:
            yield Risk(_missing_copies(self._missing), _CONTINUE)

    def copy(self) -> None:
        """Take the clones and the copies, and print the outcomes."""
        if self._is_urgent or not self._chosen:
            return
        way_back = self._target.way_back.number if self._target.way_back else None
        for outcome in before_update.take(
            self._system, self._names, way_back, self._target.build.number, attempted=self._attempted
        ):
            self._outcomes[outcome.name] = outcome
            for line in outcome.describe().splitlines():
                print(printable(line, 2000))

    def conclude(self) -> None:
        """Ask the operator about copies that have failed, and record the copies for a rollback.

        Raises:
            UpdateError: The operator does not go on.
        """
        missing = self._missing
        if missing and not self._is_urgent:  # otherwise they were among risks()
            volumes = [LocalVolume.of(claim.volume) for claim in self._chosen if claim.name in missing]
            for node in sorted({volume.node for volume in volumes if volume}) if self._expects_clones else ():
                print(f"If {node} lacks space, look for earlier clones: kubectl nodebake free --dry-run --node {node}")
            _ask_again(_missing_copies(missing))
        if self._target.way_back is None:
            return
        try:
            self._record(self._target.way_back)
        except (AgentError, OSError) as error:  # the update may repair a webhook that refuses Secrets
            _ask_again(f"a rollback could not name the copies, for lack of undo records: {short_reason(error)}")

    @property
    def _names(self) -> list[str]:
        return [claim.name for claim in self._chosen]

    @property
    def _missing(self) -> list[str]:
        """The claims that should have a new clone or copy, and have neither."""
        if not self._has_target and self._target.way_back is None:  # a clone serves only a rollback
            return []
        return [name for name in self._names if name not in self._attempted and not self._is_kept(name)]

    @property
    def _expects_clones(self) -> bool:
        return self._target.way_back is not None and not self._is_urgent

    def _can_keep(self, claim: Claim) -> bool:
        return claim.is_covered and (self._has_target or LocalVolume.of(claim.volume) is not None)

    def _is_kept(self, name: str) -> bool:
        outcome = self._outcomes.get(name)
        return outcome is not None and bool(outcome.clone or outcome.copy)

    def _recorded(self, way_back: Build) -> set[str]:
        """Return the claims that an earlier attempt may have migrated."""
        try:
            with masters.connect(self._system) as api:
                records = earlier_data.read(Checkpoint(api, way_back))
        except UnreadableRecord as error:  # the records stay, so their clones must stay too
            print(f"WARNING: {error}")
            return set(self._names)
        return {name for name, record in records.items() if not record.has_returned}

    def _record(self, way_back: Build) -> None:
        """Record each claim, also without a copy: after a failed update, a later copy may have migrated data."""
        with masters.connect(self._system) as api:
            checkpoint = Checkpoint(api, way_back)
            if self._begins_again:
                checkpoint.forget_all(Kind.COPY)
            for claim in self._affected:
                if claim.name not in self._attempted and claim.coverage.method != Method.OPTED_OUT:
                    checkpoint.forget(Kind.COPY, claim.name)  # the note that its data has returned
                    checkpoint.save(Kind.COPY, claim.name, self._record_of(claim).document())

    def _record_of(self, claim: Claim) -> EarlierData:
        if not self._is_kept(claim.name):
            text = f"NOT COPIED. Its last good copy was {claim.result.last_good or 'unknown'}"
            return EarlierData(text, time=time.time())
        outcome = self._outcomes[claim.name]
        # The other control planes may lack a mounted disk.
        is_local = outcome.copy and backup_target.mount_point(self._system)
        return EarlierData(
            text=f"its data of {datetime.fromtimestamp(outcome.time, UTC):%Y-%m-%d %H:%M:%S} UTC",
            id=outcome.copy.id if outcome.copy else "",
            node=identity(self._system).node if is_local else "",
            clone=outcome.trace.clone,
            fingerprint=outcome.trace.fingerprint,
            time=outcome.time,
        )


def _begins_again(current: ClusterTarget, way_back: Build) -> bool:
    """Return whether the cluster has run on at the way back, so that the records of earlier attempts are outdated."""
    is_rolling_back = current.is_rollback and not current.is_finished  # it may be waiting for the recorded data
    return current.build.generation == way_back.generation and not is_rolling_back


def _missing_copies(names: Collection[str]) -> str:
    return f"there is no new, consistent copy of {', '.join(names)}"


def _ask_again(problem: str) -> None:
    """Stop for a problem that the plan could not know."""
    risk = Risk(problem, _CONTINUE)
    print(risk)
    confirmation.require("continue the update", [risk])
