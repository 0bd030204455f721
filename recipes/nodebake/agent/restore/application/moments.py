"""Choose the moment from which a namespace is restored.

Scheduled runs go on after an accident. So the newest moment may show the damage, and is then passed over.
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
from ...backup_store.index import Contents, Index, Instant, Moment
from ...backup_store.objects import State
from ...backup_store.repository import Copy, last_good
from ...controller.charts import saved_releases
from ...controller.charts.saved_releases import SavedRelease
from ...controller.charts.stored_release import titles_of
from ...controller.inventory import title
from ...host.log import abbreviate, printable
from . import kinds, postgres

_SEE_LIST = "`kubectl nodebake backup list` shows the moments"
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
    """A moment with its content.

    Attributes:
        moment: Its entry in the index.
        items: Title -> object.
        gaps: See Objects.gaps.
        copies: NAMESPACE/CLAIM -> the copy, if its snapshot exists.
        has_retired_key: Only a retired key opens the objects.
        states: See Objects.states.
    """

    moment: Moment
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
        return {*self.items, *(f"{RELEASE}{self.moment.namespace}/{release.name}" for release in self.releases)}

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
    """The moments of one namespace that have objects. The methods raise AgentError.

    Attributes:
        moments: The newest first.
        copies: The copies of the namespace's claims, the oldest first.
    """

    def __init__(self, contents: Contents, namespace: str) -> None:
        self.moments = [moment for moment in reversed(contents.index.moments) if _is_of(moment, namespace)]
        self._contents = contents
        self.copies = catalog.listed_copies(contents, namespace)
        self._titles: dict[str, tuple[set[str], bool]] = {}  # by the name of the file, which moments share
        if not self.moments:
            remedy = f"{_SEE_LIST}. To restore only a claim, run: kubectl nodebake restore {namespace}/CLAIM"
            raise AgentError(f"the backup target has no moment of the namespace {namespace}", remedy)

    def load(self, moment: Moment) -> Saved:
        """Download the objects of a moment."""
        stored = objects.load(self._contents.target, moment.objects)
        copies = {copy.name: copy for copy in self.copies if copy.run == moment.run}
        items = {title(item): item for item in stored.items}
        return Saved(moment, items, stored.gaps, copies, stored.has_retired_key, stored.states)

    def named(self, number: str) -> Saved:
        """Return the moment with the number that an operator has typed."""
        for moment in self.moments:
            if str(moment.run) == number:
                return self.load(moment)
        raise AgentError(f"the namespace has no moment {printable(number)}", _SEE_LIST)

    def newest_usable(self, expected: Collection[str]) -> tuple[Saved, list[str]]:
        """Return the newest moment without a flaw, and the lines about the newer ones.

        Args:
            expected: The titles of the releases and the objects that the cluster file has in this namespace.
        """
        flawed: list[str] = []
        for moment in self.moments:
            try:
                saved = self.load(moment)
            except AgentError as error:
                flaw = error.problem
            else:
                flaw = self.flaw(saved, expected)
            if not flaw and flawed and self.moments[0].time - moment.time > _MAX_REWIND_H * 3600:
                problem = f"the moments of more than {_MAX_REWIND_H} hours lack a part, so only you can choose"
                choice = f"For {describe(moment)}, which has the whole application, add: --copy {moment.run}"
                lines = [choice, "Or add --copy with the number of a newer moment:", *_shortened(flawed)]
                raise AgentError(problem, "\n  ".join(lines))
            if not flaw:
                return saved, _shortened([f"passed over: {line}" for line in flawed])
            flawed.append(f"{describe(moment)}: {flaw}")
        lines = ["To choose one nevertheless, add --copy with its number:", *_shortened(flawed)]
        raise AgentError("no moment has the whole application", "\n  ".join(lines))

    def newest(self) -> Saved:
        """Return the newest moment that can be read."""
        for moment in self.moments[:-1]:
            with suppress(AgentError):
                return self.load(moment)
        return self.load(self.moments[-1])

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
        good = last_good([copy for copy in self.copies if copy.run < saved.moment.run], name)
        if is_blank and good and not good.is_empty and good.uid != claim["metadata"]["uid"]:
            newest = f"For the newest claim, which is EMPTY in {describe(saved.moment)}, add: --copy {saved.moment.run}"
            return [newest, self._offer(good, "an earlier claim", expected)]
        return []

    def _are_replicas(self, rivals: Sequence[Copy], claim: Json) -> bool:
        """Return whether one Cluster has had this claim and the one before, and so has filled it from a replica."""
        cluster = postgres.cluster_of(claim)
        for moment in self.moments if cluster else ():
            if moment.run == rivals[1].run:
                with suppress(AgentError, KeyError):
                    return postgres.cluster_of(self.load(moment).items[title(claim)]) == cluster
        return False

    def _offer(self, copy: Copy, claim: str, expected: Collection[str]) -> str:
        """Return the line that says how to choose a copy's claim. A claim often outlives its release and Secrets."""
        runs = {other.run for other in self.copies if other.uid == copy.uid and not other.is_empty}
        candidates = [moment for moment in self.moments if moment.run in runs]
        for moment in candidates:
            with suppress(AgentError):
                if not self.flaw(self.load(moment), expected):
                    return f"For {claim}, in {describe(moment)}, add: --copy {moment.run}"
        if candidates:
            moment = candidates[0]
            return f"For {claim}, in {describe(moment)}, which may lack parts, add: --copy {moment.run}"
        return f"For {claim}, which no moment has, first run: kubectl nodebake restore {copy.name} --copy {copy.id}"

    def flaw(self, saved: Saved, expected: Collection[str]) -> str:
        """Return why a moment may not have the whole application, or "". See newest_usable()."""
        if not saved.moment.is_whole:
            return "it is not whole"
        for entry in saved.moment.entries:
            if entry.claim not in saved.copies or not saved.copies[entry.claim].is_consistent:
                return f"its copy of {entry.claim} is missing or damaged"
        if unsettled := [release for release in saved.releases if release.status == "uninstalling"]:
            return f"the Helm release {unsettled[0].name} was being uninstalled"
        wanted = {*expected, *kinds.needed_by(saved.items.values())}
        wanted |= {name for release in saved.releases for name in titles_of(release.objects)}
        lacking = {name for name in wanted - saved.titles if name.partition(" ")[0] not in kinds.RUNS_ONCE}
        # Only what an earlier moment has can be lost. A controller creates some objects, and others are optional.
        if lacking or not saved.has_workloads:
            for titles, has_workloads in self._earlier(saved.moment):
                if lost := sorted(lacking & titles):
                    return f"it lacks {printable(abbreviate(lost), 500)}"
                if has_workloads and not saved.has_workloads:
                    return "it has no workload"
        return ""

    def _earlier(self, moment: Moment) -> Iterator[tuple[set[str], bool]]:
        """Yield Saved.titles and Saved.has_workloads for the readable moments before this one."""
        for other in self.moments[self.moments.index(moment) + 1 :]:
            if other.objects not in self._titles:
                try:
                    saved = self.load(other)
                except AgentError:  # damage to an old moment must not stop the restore of a newer one
                    continue
                self._titles[other.objects] = saved.titles, saved.has_workloads
            yield self._titles[other.objects]


def describe(moment: Moment) -> str:
    """Return the number and the time."""
    return f"moment {moment.run} of {_time_of(moment)}"


def listing(index: Index) -> Iterator[str]:
    """Yield a table for each namespace that can be restored."""
    for namespace in sorted({moment.namespace for moment in index.moments}):
        moments = [moment for moment in index.moments if _is_of(moment, namespace)]
        if moments and not is_reserved(namespace):
            rows = [(str(moment.run), _time_of(moment), _remarks(moment)) for moment in moments]
            yield f"moments of the namespace {namespace}\n{table(rows, indent=2)}"


def is_reserved(namespace: str) -> bool:
    """Return whether a namespace has the cluster's own state, which must not go back in time."""
    return namespace in ("kube-system", "kube-public", "kube-node-lease")


def _is_of(moment: Moment, namespace: str) -> bool:
    return moment.namespace == namespace and bool(moment.objects)


def _time_of(moment: Moment) -> str:
    return f"{datetime.fromtimestamp(moment.time, UTC):%Y-%m-%d %H:%M} UTC"


def _remarks(moment: Moment) -> str:
    update = "" if moment.before is None else f", before generation {moment.before}"
    instant = f", {_INSTANTS[moment.instant]}" if len(moment.entries) > 1 else ""
    return f"{'whole' if moment.is_whole else 'not whole'}{instant}{update}"


def _shortened(lines: list[str]) -> list[str]:
    return lines if len(lines) <= _MAX_LINES else [*lines[:_MAX_LINES], f"and {len(lines) - _MAX_LINES} more moments"]
