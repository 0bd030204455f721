"""Keep a plan from installing an application that is gone from scratch, beside its saved data.

The new installation would generate other passwords and start with empty volumes. The controller refuses it too, in
case the application disappears after the plan. So a confirmed plan has to record its decision: see forget().
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.target import ClusterTarget

from ....controller.apply.recorded_apply import RecordedApply
from ....controller.charts import managed_releases, releases, state
from ....controller.charts.managed_releases import Outcome
from ....controller.charts.state import REINSTALL, Missing
from ....controller.deployment import Plan
from ....controller.inventory import DesiredState
from ....controller.objects import object_record
from ....controller.objects.checkpoint import Checkpoint, Kind
from ....controller.objects.object_record import ObjectRecord
from ....kube.client import Api


class MissingPlan:
    """The part of a plan that is about applications that are gone. Methods raise AgentError or OSError.

    Args:
        api: A client that may read all objects.
        find_data: saved_data.find() for a namespace.
        decided: The namespaces that the operator has named with --reinstall.

    Attributes:
        lines: The text for the operator.
        reinstalled: The applications that the plan installs from scratch.
    """

    def __init__(self, api: Api, find_data: Callable[[str], str], decided: Collection[str]) -> None:
        self.lines: list[str] = []
        self.reinstalled: list[Missing] = []
        self._api = api
        self._find_data = find_data
        self._decided = decided

    def add_update(self, desired: DesiredState, target: ClusterTarget) -> None:
        """Add the applications that an update has. Raise UpdateError if one of them needs a decision."""
        digests = releases.digests(desired.inventory.document)
        gone = [release for release in state.gone_releases(self._api) if release.title in digests]
        changed = managed_releases.get(self._api).differing(digests) if digests else []
        touched = {release for release in gone if release.title in changed}
        deleted = state.deleted_namespaces(self._api)
        if deleted:
            recorded = RecordedApply(self._api, desired, Plan(target, is_running=False))
            deleted = [item for item in deleted if any(_is_in(name, item) for name in desired.digests)]
            due = list(filter(recorded.is_due, desired.digests))
            touched |= {item for item in deleted if any(_is_in(name, item) for name in due)}
            # Helm creates the namespace of a release.
            touched |= {item for item in deleted for title in changed if title.startswith(f"{item.namespace}/")}
        namespaces = {item.namespace for item in touched}.union(self._decided)
        for item in (*gone, *deleted):
            is_part_of_deleted = Missing(item.namespace) in deleted and item.namespace in namespaces
            self._add(item, is_installed=item in touched or is_part_of_deleted or item.namespace in self._decided)

    def add_rollback(self, checkpoint: Checkpoint) -> None:
        """Add the applications of which a rollback brings something back. Raise like add_update()."""
        for release in state.gone_releases(self._api):
            self._add(release, is_installed=checkpoint.has(Kind.RELEASE, release.title))
        if deleted := state.deleted_namespaces(self._api):
            returning = [name for name, undo in checkpoint.read(Kind.OBJECT).items() if undo]
            for item in deleted:
                self._add(item, is_installed=any(_is_in(name, item) for name in returning))

    def check_decisions(self) -> None:
        """Raise UpdateError if the operator has named a namespace in which the plan installs nothing."""
        for namespace in sorted(set(self._decided) - {item.namespace for item in self.reinstalled}):
            raise UpdateError(
                f"cannot reinstall {namespace}: this plan has no missing Helm release or deleted namespace for it",
                f"Check {REINSTALL}, which takes a namespace. After a rollback, use it with an update bundle",
            )

    def _add(self, missing: Missing, *, is_installed: bool) -> None:
        if not is_installed:
            self.lines.append(f"WARNING: {missing.problem}, and stays so. To bring it back: {missing.restore_command}")
            return
        data = self._find_data(missing.namespace)
        if data and missing.namespace not in self._decided:
            raise UpdateError(
                f"cannot go on: {missing.problem}, and this plan would install it from scratch, although {data}",
                f"Bring it back with its data first: {missing.restore_command}\n"
                f"  Or install it without its earlier objects and passwords: add {REINSTALL} {missing.namespace}",
            )
        self.reinstalled.append(missing)
        detail = f", although {data}" if data else ". It has left no data"
        self.lines.append(f"INSTALLED FROM SCRATCH: {missing.problem}{detail}")


def forget(api: Api, reinstalled: Sequence[Missing]) -> None:
    """Let applications count as never installed, so that the controller installs them. Raise AgentError or OSError."""
    for release in reinstalled:
        if release.name:
            managed_releases.set_outcome(api, release.title, Outcome())
    namespaces = {item.namespace for item in reinstalled if not item.name}

    def unapplied(stored: ObjectRecord) -> ObjectRecord:
        names = [name for name in stored.wanted if stored.entries[name].namespace in namespaces]
        entries = {name: stored.entries[name]._replace(revision="") for name in names}
        return replace(stored, entries={**stored.entries, **entries})

    object_record.modify(api, unapplied)


def _is_in(title: str, deleted: Missing) -> bool:
    """Return whether an object's title is that of a deleted namespace, or of an object in that namespace."""
    return title == f"Namespace {deleted.namespace}" or title.partition(" ")[2].startswith(f"{deleted.namespace}/")
