"""Copy the claims that an update may change, and tell a rollback's operator how to get their data back.

Each copy gets an undo record with the commands that restore it. So a rollback needs no answer from the backup target,
and the commands name the workloads and replicas to which the rollback returns.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.claims import Method, is_active
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.target import Build, ClusterTarget
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json

from ...controller.checkpoint import Checkpoint, Kind, undo_reader
from ...etcd import backup_target
from ...host.identity import identity
from ...host.log import printable, short_reason
from ...host.system import System
from ...kube import masters
from ...volumes import restore, save, survey
from ...volumes.moment import Outcome
from . import control

_CONTINUE = "continue"


class _SavedCopy(NamedTuple):
    """The undo record of the kind COPY.

    Attributes:
        text: Describes the copy, or says that there is none.
        id: The ID of the copy, or "".
        stop: The commands that stop the claim's workloads.
        start: The commands that start those workloads again.
        node: The only control plane that can reach the copy, or "".
    """

    text: str
    id: str = ""
    stop: Sequence[str] = ()
    start: Sequence[str] = ()
    node: str = ""

    def document(self) -> Json:
        """Return the fields for JSON. To Nodebake 0.4, a key that is present has a value."""
        return {name: value for name, value in self._asdict().items() if value}


_SAVED_COPY = undo_reader(_SavedCopy)


class VolumePlan:
    """The part of an update's plan that is about volumes. All methods raise ApiError or OSError.

    Args:
        namespaces: The namespaces in which the update may change data.
        is_urgent: The update revokes credentials or rotates keys, so it must not wait for a copy.
    """

    def __init__(self, system: System, namespaces: Collection[str], *, is_urgent: bool) -> None:
        self._system = system
        self._is_urgent = is_urgent
        with masters.connect(system) as api:
            self._claims = survey.read(api, bool(system.exists(paths.BACKUP_TARGET)))
        self._affected = [claim for claim in self._claims if claim.name.partition("/")[0] in namespaces]
        self._chosen = [claim for claim in self._affected if claim.is_covered]
        self._outcomes: dict[str, Outcome] = {}

    def describe(self) -> Iterator[str]:
        """Yield the lines of the plan."""
        uncovered = defaultdict(list)
        for claim in self._claims:
            if claim.coverage.reason:
                uncovered[claim.coverage.reason].append(claim.name)
        for reason, names in uncovered.items():
            yield f"warning: no backup covers {', '.join(names)}: {reason}"
        if names := [claim.name for claim in self._affected if not claim.is_covered]:
            yield f"WARNING: not copied, so nothing can undo what this update does to the data: {', '.join(names)}"
        if self._is_urgent and self._chosen:
            yield (
                "WARNING: this update revokes credentials or rotates keys, so it does not wait for copies. To take them"
                f" first, decline the plan, and run: kubectl nodebake backup volumes {' '.join(self._names)}"
            )
            return
        for claim in self._chosen:
            if claim.coverage.method == Method.COMMAND:
                yield f"copied first, with its application's command: {claim.name}"
            else:
                yield f"copied first, with a short pause if its files keep changing: {claim.name}"

    def copy(self, target: ClusterTarget) -> None:
        """Take the copies, and print the outcomes."""
        if self._is_urgent or not self._chosen:
            return
        for outcome in save.save(self._system, self._names, before=target.build.number):
            if isinstance(outcome, Outcome):  # objects have undo records of their own
                self._outcomes[outcome.name] = outcome
            print(printable(outcome.describe(), 2000))

    def conclude(self, current: ClusterTarget, target: ClusterTarget) -> None:
        """Ask the operator if a copy has failed or was skipped, and record the copies for a rollback.

        Raises:
            UpdateError: The operator does not go on.
        """
        failed = [name for name, outcome in self._outcomes.items() if outcome.problem]
        if missing := self._names if self._is_urgent else failed:
            _ask_to_continue(f"there is no new, consistent copy of {', '.join(missing)}")
        if target.way_back is None:
            return
        try:
            self._record(current, target.way_back)
        except (AgentError, OSError) as error:  # the update may repair a webhook that refuses Secrets
            _ask_to_continue(f"a rollback could not name the copies, for lack of undo records: {short_reason(error)}")

    @property
    def _names(self) -> list[str]:
        return [claim.name for claim in self._chosen]

    def _record(self, current: ClusterTarget, way_back: Build) -> None:
        """Record each chosen claim, also without a copy: after a failed update, a later copy may have migrated data."""
        with masters.connect(self._system) as api:
            checkpoint = Checkpoint(api, way_back)
            is_rolling_back = current.is_rollback and not current.is_finished  # it may be waiting for these copies
            if current.build.generation == way_back.generation and not is_rolling_back:
                checkpoint.forget_all(Kind.COPY)  # the cluster has run on since an earlier attempt
            for claim in self._chosen:
                if copy := claim.name in self._outcomes and self._outcomes[claim.name].copy:
                    stop, start = restore.stop_commands(api, list(filter(is_active, claim.pods)))
                    # The other control planes may lack a mounted disk.
                    node = identity(self._system).node if backup_target.mount_point(self._system) else ""
                    record = _SavedCopy(f"copy {copy.describe()}", copy.id, stop, start, node)
                else:
                    record = _SavedCopy(f"NOT COPIED. Its last good copy was {claim.result.last_good or 'unknown'}")
                checkpoint.save(Kind.COPY, claim.name, record.document())


def _ask_to_continue(problem: str) -> None:
    if control.ask(f"WARNING: {problem}\nTo update nevertheless, type {_CONTINUE}: ") != _CONTINUE:
        raise UpdateError(
            f"cannot start the update: {problem}",
            f"Nothing was updated. Fix the cause, and run the command again. Or type {_CONTINUE} when it asks:"
            " --yes is not enough",
        )


def rollback_advice(system: System, build: Build) -> str:
    """Return the copies that belong to a build, with the commands that restore them, or "" if there are none.

    Raises:
        ApiError: The API server refuses to list the undo records.
        OSError: The API server does not answer.
    """
    try:
        with masters.connect(system) as api:
            records = Checkpoint(api, build).read(Kind.COPY, _SAVED_COPY)
            # Version 0.4.0 has recorded commands that can delete claims, and the update may have changed the policy.
            commands = {name: restore.keeping_claims(api, copy.stop, copy.start) for name, copy in records.items()}
    except UnreadableRecord as error:  # advice must not stop a rollback
        return f"A rollback restores no volume, and cannot name the copies from before the update: {error}"
    if not records:
        return ""
    by_workloads: dict[tuple[str, ...], dict[str, _SavedCopy]] = defaultdict(dict)
    for name, record in sorted(records.items()):
        by_workloads[tuple(record.stop or [name])][name] = record
    lines = [
        "A rollback restores no volume. To return one to its data from before the update, run its commands after the"
        " rollback has finished or paused. They set the present data aside, with all changes since the copy:"
    ]
    for group in by_workloads.values():
        stop, start = commands[next(iter(group))]
        lines += [f"  # {name}: {record.text}" for name, record in group.items()]
        restores = [_restore_command(name, record) for name, record in group.items() if record.id]
        lines += [f"  {command}" for command in (*stop, *restores, *start)]
    return "\n".join(lines)


def _restore_command(name: str, record: _SavedCopy) -> str:
    command = f"kubectl nodebake restore {name} --copy {record.id} --yes"
    return f"{command} --node {record.node}" if record.node else command
