"""Make the plan for the restore of a namespace. This only reads. The functions raise AgentError or OSError."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.updates.approvals import RELEASE

from ...backup import choice, downtime, namespace_restores, restore
from ...backup.namespace_restores import Progress
from ...backup.object_collector import is_custom
from ...backup_store import catalog
from ...backup_store.index import Contents, Instant
from ...backup_store.repository import Copy
from ...backup_store.target_status import TargetStatus
from ...controller.charts import managed_releases, saved_releases
from ...controller.inventory import title
from ...controller.objects import object_record
from ...host.log import printable
from ...kube.client import Api, get_object
from . import data, kinds, pods, restore_points
from .changes import Changes
from .restore_points import History, Saved


@dataclass(frozen=True)
class Options:
    """The operator's choices. The parser's help describes them."""

    namespace: str
    point: str = ""
    keeps_data: bool = False
    without: Sequence[str] = ()
    dry_run: bool = False
    yes: bool = False


@dataclass(frozen=True)
class Plan:
    """All that a restore does.

    Attributes:
        saved: The restore point.
        copies: All copies of the namespace, the oldest first.
        progress: The record to begin with.
        is_resumed: An earlier attempt has begun this restore.
        remarks: Lines about the choice of the restore point.
        changes: The plan for the objects.
        steps: The plan for the claims.
        instant: Says whether the data that the claims get fits together.
    """

    saved: Saved
    copies: Sequence[Copy]
    progress: Progress
    is_resumed: bool
    remarks: Sequence[str]
    changes: Changes
    steps: Sequence[data.Step]
    instant: Instant

    def lines(self, api: Api) -> Iterator[str]:
        """Yield the text for the operator. Raise AgentError if the claims' pods cannot be stopped."""
        yield f"from: {restore_points.describe(self.saved.point)}"
        yield from self.remarks
        for release in self.saved.releases:
            chart = f"chart {release.chart} {release.version}, revision {release.revision}, {release.status}"
            yield f"Helm release {release.name}: {chart}. No hook runs"
        yield from self.changes.lines()
        for step in self.steps:
            yield from (f"claim {step.name}: {line}" for line in step.lines)
        yield from downtime.describe(api, [step.name for step in self.steps if step.is_held and not step.is_deleting])
        for workload in pods.readers(api, self.saved.point.namespace, self.progress.stale):
            yield f"restarts, because it has read a replaced Secret or ConfigMap: {workload}"
        if self.instant in choice.TIME_WARNINGS:
            yield f"warning: {choice.TIME_WARNINGS[self.instant]}"
        if not self.progress.filled and any(step.has_newer for step in self.steps):
            yield "To bring back only the objects, and use the NEWER data, add: --keep-data"


def create(api: Api, contents: Contents, options: Options) -> Plan:
    """Return the plan that finishes an interrupted restore, or else that of a new one."""
    history = History(contents, options.namespace)
    earlier = namespace_restores.read(api).get(options.namespace)
    expected = _expected(api, options.namespace)
    if earlier and not options.point and earlier.target != contents.index.id:
        remedy = (
            "Attach that target. Or choose a restore point from `kubectl nodebake backup list`, and add it with --copy"
        )
        raise AgentError("the unfinished restore of this namespace has used another backup target", remedy)
    if options.point or earlier:
        saved = history.named(options.point or str(earlier and earlier.run))
        remarks = [f"warning: {flaw}" for flaw in (history.flaw(saved, expected), *saved.gaps) if flaw]
    else:
        saved, remarks = history.newest_usable(expected)
        option = f"to restore {restore_points.describe(saved.point)}, add: --copy {saved.point.run}"
        choice.require_newest_point(contents, TargetStatus.read(api), saved.point.time, option)
        _require_one_series(history, saved, expected, options.without)
    _check_omissions(saved, options.without)
    saved_releases.require_trusted(managed_releases.get(api).releases, options.namespace, saved.releases)
    progress = Progress(contents.index.id, saved.point.run, options.keeps_data, list(options.without))
    if earlier:
        _require_same_time(api, earlier, options)
    is_resumed = False
    if earlier and (earlier.target, earlier.run) == (progress.target, progress.run):
        is_resumed = True
        remarks.insert(0, "finishes the restore that was begun earlier")
        progress = _resumed(earlier, options)
    changes = Changes(api, saved, history.newest(), progress.without, keeps_data=progress.keeps_data)
    if changes.obstacles:
        lines = ["Nothing was changed.", *(printable(line, 1000) for line in changes.obstacles)]
        raise AgentError("objects outside the namespace are missing", "\n  ".join(lines))
    stale = [name for name, fields in changes.changed.items() if _outdates_pods(name, fields)]
    progress = replace(progress, stale=sorted({*stale, *(earlier.stale if earlier else ())}))
    steps = data.plan(api, saved, history.copies, progress, changes.created)
    # The status of a resource that has lived on stays right for as long as its claims keep their data.
    copied = {step.item["metadata"]["name"] for step in steps if step.copy}
    outdated = {title(item) for item in changes.items if copied.intersection(saved.state_of(item).claims)}
    outdated |= {*changes.created, *(earlier.statuses if earlier else ())}
    progress = replace(progress, statuses=sorted(outdated.intersection(map(title, filter(is_custom, changes.items)))))
    instant = data.instant_of(steps, catalog.instants(contents.index))
    if progress.filled or progress.taken:  # the operator has accepted it
        instant = Instant.ONE
    return Plan(saved, history.copies, progress, is_resumed, remarks, changes, steps, instant)


def _require_same_time(api: Api, earlier: Progress, options: Options) -> None:
    """Once a claim has the restore point's copy, --keep-data would give the other claims data from another time."""
    if options.keeps_data and not earlier.keeps_data and _has_replaced_data(api, earlier, options.namespace):
        remedy = (
            f"Finish it: {namespace_restores.command(options.namespace)}\n"
            "  The newer data stays on its node. To list it, run: kubectl nodebake free --node NAME --dry-run"
        )
        raise AgentError("cannot add --keep-data: the unfinished restore has replaced data already", remedy)


def _resumed(earlier: Progress, options: Options) -> Progress:
    without = sorted({*earlier.without, *options.without})
    return replace(earlier, keeps_data=earlier.keeps_data or options.keeps_data, without=without)


def _has_replaced_data(api: Api, progress: Progress, namespace: str) -> bool:
    """A node may have finished a claim just before the interruption, so ask the nodes too."""
    for name in downtime.unfinished(api):
        if name.startswith(f"{namespace}/"):
            state = restore.inspect(api, get_object(api, restore.claim_path(name)))
            if state.restored not in ("", progress.taken.get(name)):
                return True
    return bool(progress.filled)


def _outdates_pods(name: str, fields: Sequence[str]) -> bool:
    return name.startswith(("Secret ", "ConfigMap ")) and not all(field.startswith(".metadata.") for field in fields)


def _expected(api: Api, namespace: str) -> set[str]:
    """Return the titles of the releases and the objects that Nodebake has installed in a namespace."""
    record = object_record.get(api)
    titles = {name for name in record.wanted if record.entries[name].namespace == namespace}
    return titles | {
        f"{RELEASE}{name}" for name in managed_releases.get(api).releases if name.startswith(f"{namespace}/")
    }


def _require_one_series(history: History, saved: Saved, expected: Collection[str], without: Sequence[str]) -> None:
    for claim in saved.claims:
        name = claims.name_of(claim)
        if name not in without and (choices := history.choices(saved, claim, expected)):
            lines = ["A claim that was created again often has only a new, blank database.", *choices]
            raise AgentError(f"only you can choose among the claims that were named {name}", "\n  ".join(lines))


def _check_omissions(saved: Saved, without: Sequence[str]) -> None:
    listed = [item for release in saved.releases for item in release.objects]
    known = {kinds.option_for(item) for item in (*saved.items.values(), *listed)}
    if unknown := sorted(set(without) - known):
        remedy = "After --without, write NAMESPACE/CLAIM, or KIND/NAME in lower case, such as secret/db"
        raise UsageError(f"{restore_points.describe(saved.point)} has no {printable(unknown[0])}", remedy)
