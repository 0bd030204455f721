"""Return the claims that an update has changed to their earlier data, if the operator of a rollback asks for that.

The command holds the claims and replaces their data before the rollout starts. They stay held until the objects have
gone back (coordinator/held_claims.py). So the newer code never gets the earlier data, nor the other way round.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack
from typing import NamedTuple

from nodebake.protocol.backups.claims import Method
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.target import ClusterTarget

from ....backup import before_update, choice, downtime, restore
from ....backup.hold_owner import Hold, Owner
from ....backup.restore import Source
from ....backup_store import bound_claims
from ....backup_store.repository import Copy
from ....controller.charts import hooks
from ....controller.objects.checkpoint import Checkpoint, Kind
from ....host.log import abbreviate, printable
from ....host.system import System
from ....kube import custom_workloads, masters
from ....kube.client import Api
from ....volumes.directory import LocalVolume
from ...coordinator import held_claims
from . import earlier_data
from .earlier_data import EarlierData

_ACTION = "cannot roll back with the data"
_COMMAND = "kubectl nodebake update rollback --with-data"


class Scope(NamedTuple):
    """The claims that a rollback is about.

    Attributes:
        namespaces: The namespaces in which the rollback changes objects or images.
        omitted: NAMESPACE/CLAIM of the claims that keep their present data.
    """

    namespaces: Collection[str]
    omitted: Collection[str]


class DataRollback:
    """The part of a rollback that is about volumes. All methods raise AgentError or OSError.

    Only a rollback with data asks the nodes and the backup target, which must not delay a rollback without data.

    Args:
        current: The target before this plan.
        target: The proposed target.
    """

    def __init__(self, system: System, current: ClusterTarget, target: ClusterTarget, scope: Scope) -> None:
        self._system = system
        self._target = target
        self._scope = scope
        self._damage = ""
        self._planned: list[Source] = []
        self._trusted: list[Source] = []
        with masters.connect(system) as api:
            self._claims = {claim.name: claim for claim in bound_claims.read(api, True)}
            self._held = held_claims.held(api)
            try:
                records = earlier_data.read(Checkpoint(api, target.build))
            except UnreadableRecord as error:  # that must not stop a rollback without data
                self._damage = str(error)
                records = {}
        if unknown := set(scope.omitted) - records.keys() - self._claims.keys():
            raise UpdateError(f"cannot start the rollback: there is no claim {min(unknown)}", "Correct --without")
        records = dict(self._unrecorded(current)) | records
        self._returned = [name for name, record in records.items() if record.has_returned]
        self._records = {
            name: record for name, record in records.items() if name not in (*self._returned, *scope.omitted)
        }

    def describe(self, *, with_data: bool) -> Iterator[str]:
        """Yield the lines of the plan.

        Raises:
            UpdateError: The rollback cannot do what the operator has asked for.
        """
        yield from (f"keeps its data, which an earlier rollback has returned: {name}" for name in self._returned)
        yield from (f"keeps its present data, because of --without: {name}" for name in self._scope.omitted)
        if with_data:
            yield from self._describe_return()
            return
        self._check_without_data()
        if self._damage:
            yield f"WARNING: cannot list the data from before the update: {self._damage}"
        for name, record in self._records.items():
            yield f"{'can return' if record.exists else 'cannot return'}: {name}: {record.text}"
        if self._is_possible:
            yield "The data stays as it is. To return it, and to set all later writes aside, decline this plan and run:"
            yield f"  {self._command}"

    def confirm(self) -> None:
        """Ask about the plan's copies that only a retired key opens."""
        self._require_trust(self._planned)

    def carry_out(self) -> None:
        """Hold the changed claims, and replace their data. Nothing changes unless all of that data is available."""
        with masters.connect(self._system) as api, ExitStack() as stack:
            sources = self._sources(api, stack)
            if not sources:
                return
            self._require_trust(sources.values())  # a clone may have gone since the plan
            try:
                downtime.begin(api, sources.keys(), Hold(Owner.ROLLBACK, self._command))
                for name, source in sources.items():
                    report = restore.replace(api, self._claims[name].manifest, source) if source else []
                    self._note_return(api, name)
                    print(f"The data of {name} is back.", *report, sep="\n")
            except (AgentError, OSError) as error:
                remedy = f"To see which claims wait, run `kubectl nodebake status --cluster`. Then: {self._command}"
                raise UpdateError(f"{_ACTION}: {error}", remedy) from error

    @property
    def held(self) -> tuple[str, ...]:
        """The value for Rollout.held_claims."""
        return tuple(sorted(self._held))

    @property
    def advice(self) -> str:
        """The text for the end of a rollback without data."""
        names = abbreviate([name for name, record in self._records.items() if record.exists])
        if not self._is_possible:
            return ""
        return f"The rollback does not change the data of {names}. To undo the update there too, run: {self._command}"

    @property
    def _is_possible(self) -> bool:
        """True if a claim has earlier data that could return."""
        return any(record.exists for record in self._records.values())

    @property
    def _command(self) -> str:
        """Return the command that returns the data. It names each claim that would otherwise stop it."""
        omitted = [*self._scope.omitted, *(name for name, record in self._records.items() if not record.exists)]
        nodes = {record.node for record in self._records.values() if record.node}
        return " ".join([_COMMAND, *(f"--without {name}" for name in omitted), *(f"--node {name}" for name in nodes)])

    def _check_without_data(self) -> None:
        """Raise UpdateError if an interrupted command has left some claims with the earlier data, and others not."""
        if names := sorted(self._held & self._records.keys()):
            raise UpdateError(
                f"cannot start the rollback: an interrupted rollback has not returned the data of {abbreviate(names)}",
                f"To finish it, run: {self._command}\n  To leave a claim as it is now, add: --without NAMESPACE/CLAIM",
            )

    def _unrecorded(self, current: ClusterTarget) -> Iterator[tuple[str, EarlierData]]:
        """Yield the claims that the update may have changed without a record."""
        for name, claim in self._claims.items():
            is_new = workloads.seconds(claim.manifest["metadata"]["creationTimestamp"]) >= current.sequence
            is_affected = claim.namespace in self._scope.namespaces and claim.coverage.method != Method.OPTED_OUT
            if is_affected and not is_new and name not in self._held:
                yield name, EarlierData("NOT COPIED")

    def _describe_return(self) -> Iterator[str]:
        with masters.connect(self._system) as api, ExitStack() as stack:
            sources = self._sources(api, stack)
            stopped = downtime.describe(api, sources.keys())
        self._planned = list(sources.values())
        for name, record in self._records.items():
            if name not in sources:
                yield f"unchanged since the update: {name}"
                continue
            source = sources[name]
            origin = f"the copy {source.id} at the backup target" if isinstance(source, Copy) else "its node"
            yield f"DATA RETURNS: {name}: {record.text}, from {origin}. All later writes are set aside"
            if isinstance(source, Copy) and source.repository.is_retired:
                yield f"WARNING: only a retired key opens that copy of {name}, so the command asks even with --yes"
        for name, claim in self._claims.items():
            is_left_out = claim.coverage.method == Method.OPTED_OUT and name not in self._records
            if is_left_out and claim.namespace in self._scope.namespaces:
                yield f"WARNING: keeps its present data, because it is left out of the backup: {name}"
        yield from stopped
        if namespaces := sorted({name.partition("/")[0] for name in sources}):
            yield (
                f"in {', '.join(namespaces)}: the update's pods and added workloads end before the data is used again,"
                " and no rollback hook runs there, even if this plan names one"
            )
        elif not self._records and not self._returned:
            yield "no data returns, because the update has changed no namespace with a claim to copy"

    def _sources(self, api: Api, stack: ExitStack) -> dict[str, Source]:
        """Return claim -> its earlier data, or None if an interrupted command has put that data in place.

        Args:
            stack: Keeps the backup target attached, if a copy is needed.

        Raises:
            UpdateError: A claim cannot get its data.
        """
        if self._damage:
            raise UpdateError(f"{_ACTION}: {self._damage}", "Or roll back without the data")
        problems = {name: reason for name in self._records if (reason := self._obstacle(name))}
        traces = {name: record.trace for name, record in self._records.items() if name not in problems}
        found = before_update.find(api, traces)
        # When a pod stops, it may write to a claim that has been quiet so far.
        changed = {name.partition("/")[0] for name, state in found.items() if state.has_changed or name in self._held}
        sources: dict[str, Source] = {}
        kept = []
        for name, state in found.items():
            if name.partition("/")[0] not in changed:
                continue
            if state.problem:
                problems[name] = state.problem
            elif self._is_in_place(api, name):
                sources[name] = None
            else:
                record = self._records[name]
                kept.append(choice.BeforeUpdate(self._claims[name], state.clone, record.id, record.time, record.node))
        choices, refused = choice.for_rollback(self._system, api, kept, stack)
        sources |= {chosen.name: chosen.source for chosen in choices}
        problems = dict(self._left_behind(sources)) | problems | refused
        if problems:
            raise _refusal(problems)
        if sources:
            self._require_earlier_code(api)
        return sources

    def _left_behind(self, returning: Collection[str]) -> Iterator[tuple[str, str]]:
        """Yield each claim that would keep newer data than the others of its custom resource, with the reason."""
        owners = {name: custom_workloads.key_of(claim.manifest) for name, claim in self._claims.items()}
        affected = {owners[name] for name in returning} - {""}
        reason = (
            "it has no data from before the update, and its operator may copy its newer data to the claims that return."
            " Scale its custom resource down until the claim is gone"
        )
        for name, owner in owners.items():
            if owner in affected and name not in (*returning, *self._returned, *self._scope.omitted):
                yield name, reason

    def _obstacle(self, name: str) -> str:
        """Return why a claim cannot get its earlier data, as far as the API server knows, or ""."""
        if not self._records[name].exists:
            return self._records[name].text
        if name not in self._claims:
            return f"the claim no longer exists. To create it again, read {restore.PAGE}"
        if LocalVolume.of(self._claims[name].volume) is None:
            return f"its volume is not local. To restore the copy {self._records[name].id}, read {restore.PAGE}"
        return ""

    def _is_in_place(self, api: Api, name: str) -> bool:
        """Return whether a node has finished the work of a command that was interrupted."""
        if name not in self._held:
            return False
        record = self._records[name]
        restored = restore.inspect(api, self._claims[name].manifest).restored
        return bool(restored) and restored in (record.clone, record.id)

    def _require_trust(self, sources: Collection[Source]) -> None:
        if not choice.are_trusted(source for source in sources if source not in self._trusted):
            remedy = "Nothing was rolled back. Answer y if no key was stolen, or roll back without the data"
            raise UpdateError(f"{_ACTION}: only a retired key opens the data, and you have not accepted that", remedy)
        self._trusted += sources

    def _require_earlier_code(self, api: Api) -> None:
        """Raise UpdateError if the newer code could get the earlier data, or if nothing would release the claims."""
        if self._target.keeps_objects:
            raise UpdateError(f"{_ACTION}: the objects and Helm releases cannot go back", "Roll back without the data")
        for hook in hooks.repeated(api):
            if hook.state in (hooks.State.RUNNING, hooks.State.WAITING):
                kind, _, place = hook.title.partition(" ")
                namespace, _, name = place.partition("/")
                raise UpdateError(
                    printable(f"{_ACTION}: the hook {hook.title} {hook.state}", 500),
                    printable(f"Wait for its end, or run: kubectl -n {namespace} delete {kind.lower()} {name}", 500),
                )

    def _note_return(self, api: Api, name: str) -> None:
        """Record that the data is back, so that a repeated command does not set the application's new writes aside."""
        self._held.add(name)
        checkpoint = Checkpoint(api, self._target.build)
        record = self._records[name]
        checkpoint.forget(Kind.COPY, name)
        note = EarlierData(f"has returned to {record.text}", time=record.time, has_returned=True)
        checkpoint.save(Kind.COPY, name, note.document())


def _refusal(problems: Mapping[str, str]) -> UpdateError:
    lines = "".join(f"\n  {name}: {printable(reason, 1000)}" for name, reason in sorted(problems.items()))
    options = " ".join(f"--without {name}" for name in sorted(problems))
    return UpdateError(
        f"{_ACTION}:{lines}",
        f"Nothing was rolled back. Fix the cause, or let these claims keep their present data: add {options}",
    )
