"""Choose the restore point from which a namespace is restored.

Scheduled runs go on after an accident. So the newest restore point may show the damage, and is then passed over.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import custom_owner
from nodebake.protocol.tables import table
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RELEASE

from ...backup.object_collector import is_custom
from ...backup_store import catalog, objects, series
from ...backup_store.index import Contents, Index, Instant, RestorePoint
from ...backup_store.objects import State
from ...backup_store.repository import Copy, last_good
from ...controller.charts import saved_releases
from ...controller.charts.saved_releases import SavedRelease
from ...controller.charts.stored_release import titles_of
from ...controller.inventory import title
from ...host.log import abbreviate, printable
from . import kinds, postgres

_SEE_LIST = "`kubectl nodebake backup list` shows the restore points"
_MAX_LINES = 10
_MAX_REWIND_H = 48  # if an application has lacked something for longer, that may be on purpose
_INSTANTS = {
    Instant.ONE: "one instant",
    Instant.COMMANDS: "not one instant (commands)",
    Instant.SEVERAL: "not one instant",
    Instant.UNKNOWN: "maybe not one instant",
}


@dataclass(frozen=True)
class Saved:
    """A restore point with its content.

    Attributes:
        point: Its entry in the index.
        items: Title -> object.
        gaps: See Objects.gaps.
        copies: NAMESPACE/CLAIM -> the copy, if its snapshot exists.
        has_retired_key: Only a retired key opens the objects.
        states: See Objects.states.
    """

    point: RestorePoint
    items: Mapping[str, Json]
    gaps: Sequence[str]
    copies: Mapping[str, Copy]
    has_retired_key: bool = False
    states: Mapping[str, State] = field(default_factory=dict)

    def state_of(self, item: Json) -> State:
        """Return an object's state. Without a saved one, a custom resource is taken to use the claims that it owns."""
        uid = item["metadata"].get("uid", "")
        if uid in self.states or not is_custom(item):
            return self.states.get(uid, State())
        names = [claim["metadata"]["name"] for claim in self.claims_of(item)]
        return State(has_pods=bool(names), claims=names)

    def claims_of(self, item: Json) -> list[Json]:
        """Return the claims that a custom resource owns."""
        return [claim for claim in self.claims if custom_owner(claim).get("uid") == item["metadata"].get("uid", "")]

    @cached_property
    def releases(self) -> list[SavedRelease]:
        """The Helm releases."""
        return saved_releases.describe_saved(self.items.values())

    @cached_property
    def titles(self) -> set[str]:
        """The titles of the objects and of the releases."""
        return {*self.items, *(f"{RELEASE}{self.point.namespace}/{release.name}" for release in self.releases)}

    @cached_property
    def claims(self) -> list[Json]:
        """The PersistentVolumeClaims."""
        return [item for item in self.items.values() if kinds.kind_of(item) == kinds.CLAIM]

    @cached_property
    def may_be_rewound(self) -> bool:
        """True if a replica or an operator may discard a claim's data."""
        return len(self.claims) > 1 or any(self.state_of(item).claims for item in self.items.values())

    @property
    def has_workloads(self) -> bool:
        """True if an object may start pods for good. The end of a Pod or a Job is no damage."""
        lasting = [item for item in self.items.values() if kinds.kind_of(item) not in kinds.RUNS_ONCE]
        return any(kinds.stage_of(item) == kinds.Stage.WORKLOADS for item in lasting)


class History:
    """The restore points of one namespace that have objects. The methods raise AgentError.

    Attributes:
        points: The newest first.
        copies: The copies of the namespace's claims, the oldest first.
    """

    def __init__(self, contents: Contents, namespace: str) -> None:
        self.points = [point for point in reversed(contents.index.moments) if _is_of(point, namespace)]
        self._contents = contents
        self.copies = catalog.listed_copies(contents, namespace)
        self._titles: dict[str, tuple[set[str], bool]] = {}  # by the name of the file, which restore points share
        if not self.points:
            remedy = f"{_SEE_LIST}. To restore only a claim, run: kubectl nodebake restore {namespace}/CLAIM"
            raise AgentError(f"the backup target has no restore point of the namespace {namespace}", remedy)

    def load(self, point: RestorePoint) -> Saved:
        """Download the objects of a restore point."""
        stored = objects.load(self._contents.target, point.objects)
        copies = {copy.name: copy for copy in self.copies if copy.run == point.run}
        items = {title(item): item for item in stored.items}
        return Saved(point, items, stored.gaps, copies, stored.has_retired_key, stored.states)

    def named(self, number: str) -> Saved:
        """Return the restore point with the number that an operator has typed."""
        for point in self.points:
            if str(point.run) == number:
                return self.load(point)
        raise AgentError(f"the namespace has no restore point {printable(number)}", _SEE_LIST)

    def newest_usable(self, expected: Collection[str]) -> tuple[Saved, list[str]]:
        """Return the newest restore point without a flaw, and the lines about the newer ones.

        Args:
            expected: The titles of the releases and the objects that the cluster file has in this namespace.
        """
        flawed: list[str] = []
        for point in self.points:
            try:
                saved = self.load(point)
            except AgentError as error:
                flaw = error.problem
            else:
                flaw = self.flaw(saved, expected)
            if not flaw and flawed and self.points[0].time - point.time > _MAX_REWIND_H * 3600:
                problem = f"the restore points of more than {_MAX_REWIND_H} hours lack a part, so only you can choose"
                choice = f"For {describe(point)}, which has the whole application, add: --copy {point.run}"
                lines = [choice, "Or add --copy with the number of a newer restore point:", *_shortened(flawed)]
                raise AgentError(problem, "\n  ".join(lines))
            if not flaw:
                return saved, _shortened([f"passed over: {line}" for line in flawed])
            flawed.append(f"{describe(point)}: {flaw}")
        lines = ["To choose one nevertheless, add --copy with its number:", *_shortened(flawed)]
        raise AgentError("no restore point has the whole application", "\n  ".join(lines))

    def newest(self) -> Saved:
        """Return the newest restore point that can be read."""
        for point in self.points[:-1]:
            with suppress(AgentError):
                return self.load(point)
        return self.load(self.points[-1])

    def choices(self, saved: Saved, claim: Json, expected: Collection[str]) -> list[str]:
        """Return a line for each claim that has had the name of a saved claim, or [] unless the operator must choose.

        A new claim that is empty, or has no volume yet, counts too. Otherwise it would hide the earlier claim's data.
        """
        name = claims.name_of(claim)
        own = saved.copies.get(name)
        rivals = series.rivals(self.copies, name)
        if own and rivals and not self._are_replicas(rivals, claim):
            earlier = [self._offer(rival, "an earlier claim", expected) for rival in rivals[1:]]
            return [self._offer(rivals[0], "the newest claim", expected), *earlier]
        is_blank = own.is_empty and not own.continues if own else "volumeName" not in claim["spec"]
        good = last_good([copy for copy in self.copies if copy.run < saved.point.run], name)
        if is_blank and good and not good.is_empty and good.uid != claim["metadata"]["uid"]:
            newest = f"For the newest claim, which is EMPTY in {describe(saved.point)}, add: --copy {saved.point.run}"
            return [newest, self._offer(good, "an earlier claim", expected)]
        return []

    def _are_replicas(self, rivals: Sequence[Copy], claim: Json) -> bool:
        """Return whether one Cluster has had this claim and the one before, and so has filled it from a replica."""
        cluster = postgres.cluster_of(claim)
        for point in self.points if cluster else ():
            if point.run == rivals[1].run:
                with suppress(AgentError, KeyError):
                    return postgres.cluster_of(self.load(point).items[title(claim)]) == cluster
        return False

    def _offer(self, copy: Copy, claim: str, expected: Collection[str]) -> str:
        """Return the line that says how to choose a copy's claim. A claim often outlives its release and Secrets."""
        runs = {other.run for other in self.copies if other.uid == copy.uid and not other.is_empty}
        candidates = [point for point in self.points if point.run in runs]
        for point in candidates:
            with suppress(AgentError):
                if not self.flaw(self.load(point), expected):
                    return f"For {claim}, in {describe(point)}, add: --copy {point.run}"
        if candidates:
            point = candidates[0]
            return f"For {claim}, in {describe(point)}, which may lack parts, add: --copy {point.run}"
        return (
            f"For {claim}, which no restore point has, first run: kubectl nodebake restore {copy.name} --copy {copy.id}"
        )

    def flaw(self, saved: Saved, expected: Collection[str]) -> str:
        """Return why a restore point may not have the whole application, or "". See newest_usable()."""
        if not saved.point.is_whole:
            return "it is not whole"
        for entry in saved.point.entries:
            if entry.claim not in saved.copies or not saved.copies[entry.claim].is_consistent:
                return f"its copy of {entry.claim} is missing or damaged"
        if unsettled := [release for release in saved.releases if release.status == "uninstalling"]:
            return f"the Helm release {unsettled[0].name} was being uninstalled"
        wanted = {*expected, *kinds.needed_by(saved.items.values())}
        wanted |= {name for release in saved.releases for name in titles_of(release.objects)}
        lacking = {name for name in wanted - saved.titles if name.partition(" ")[0] not in kinds.RUNS_ONCE}
        # Only what an earlier restore point has can be lost.
        # A controller creates some objects, and others are optional.
        if lacking or not saved.has_workloads:
            for titles, has_workloads in self._earlier(saved.point):
                if lost := sorted(lacking & titles):
                    return f"it lacks {printable(abbreviate(lost), 500)}"
                if has_workloads and not saved.has_workloads:
                    return "it has no workload"
        return ""

    def _earlier(self, point: RestorePoint) -> Iterator[tuple[set[str], bool]]:
        """Yield Saved.titles and Saved.has_workloads for the readable restore points before this one."""
        for other in self.points[self.points.index(point) + 1 :]:
            if other.objects not in self._titles:
                try:
                    saved = self.load(other)
                except AgentError:  # damage to an old restore point must not stop the restore of a newer one
                    continue
                self._titles[other.objects] = saved.titles, saved.has_workloads
            yield self._titles[other.objects]


def describe(point: RestorePoint) -> str:
    """Return the number and the time."""
    return f"restore point {point.run} of {_time_of(point)}"


def listing(index: Index) -> Iterator[str]:
    """Yield a table for each namespace that can be restored."""
    for namespace in sorted({point.namespace for point in index.moments}):
        points = [point for point in index.moments if _is_of(point, namespace)]
        if points and not is_reserved(namespace):
            rows = [(str(point.run), _time_of(point), _remarks(point)) for point in points]
            yield f"restore points of the namespace {namespace}\n{table(rows, indent=2)}"


def is_reserved(namespace: str) -> bool:
    """Return whether a namespace has the cluster's own state, which must not go back in time."""
    return namespace in ("kube-system", "kube-public", "kube-node-lease")


def _is_of(point: RestorePoint, namespace: str) -> bool:
    return point.namespace == namespace and bool(point.objects)


def _time_of(point: RestorePoint) -> str:
    return f"{datetime.fromtimestamp(point.time, UTC):%Y-%m-%d %H:%M} UTC"


def _remarks(point: RestorePoint) -> str:
    update = "" if point.before is None else f", before generation {point.before}"
    instant = f", {_INSTANTS[point.instant]}" if len(point.entries) > 1 else ""
    return f"{'whole' if point.is_whole else 'not whole'}{instant}{update}"


def _shortened(lines: list[str]) -> list[str]:
    return (
        lines
        if len(lines) <= _MAX_LINES
        else [*lines[:_MAX_LINES], f"and {len(lines) - _MAX_LINES} more restore points"]
    )
