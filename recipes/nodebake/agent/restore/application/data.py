"""Find what remains of a restore point's claims, and describe the data that choice.py gives them. This only reads."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import custom_owner
from nodebake.protocol.types import Json

from ...backup import choice, node_launcher, restore, set_aside_data
from ...backup.choice import Remains
from ...backup.hold_owner import Owner
from ...backup.namespace_restores import Progress
from ...backup.restore import VolumeState
from ...backup.set_aside_data import Kept
from ...backup_store import series
from ...backup_store.index import Instant
from ...backup_store.repository import Copy, last_good
from ...controller.inventory import title
from ...host.log import printable
from ...kube.as_node import is_ready
from ...kube.client import Api, get_object
from ...kube.resources import NODES, VOLUMES
from ...volumes.directory import LocalVolume
from ...volumes.set_aside import Entry
from . import pods, postgres
from .restore_points import Saved

_PROVISIONED = "pv.kubernetes.io/provisioned-by"
_TOGETHER_S = 600  # the claims of a deleted application are set aside within this time


@dataclass(frozen=True)
class Step:
    """The plan for one claim.

    Attributes:
        item: The claim to create if it is missing.
        lines: The text for the operator.
        volume: The name of a retained PersistentVolume that the claim gets again, or "".
        deleted: The deleted claim's data that moves in first, or None. As replaced data, it no longer expires.
        copy: The copy that moves in last, or None.
        series: The series that the claim continues with the data that is in place, or "".
        has_newer: The copy replaces newer data.
        is_deleting: Pods delay the claim's deletion. Only afterwards is there a plan for its data.
        state: The local volume of the present claim, or None.
        is_kept: The claim gets its newest data, and no copy.
        needs_clone: Pods are about to start on that data, and their operator may discard a part of it.
        is_opted_out: The backup leaves the claim out, so its data belongs to no restore point.
        is_omitted: The claim is not created. Its operator replaces a missing replica, but not an empty one.
    """

    item: Json
    lines: Sequence[str] = ()
    volume: str = ""
    deleted: Kept | str | None = None
    copy: Copy | None = None
    series: str = ""
    has_newer: bool = False
    is_deleting: bool = False
    state: VolumeState | None = None
    is_kept: bool = False
    needs_clone: bool = False
    is_opted_out: bool = False
    is_omitted: bool = False

    @property
    def is_held(self) -> bool:
        """True if the claim's pods have to wait."""
        return bool(self.sources) or self.needs_clone

    @property
    def name(self) -> str:
        """NAMESPACE/CLAIM."""
        return claims.name_of(self.item)

    @property
    def sources(self) -> list[Kept | str | Copy]:
        """The data that moves in, in order."""
        return [source for source in (self.deleted, self.copy) if source]


def plan(api: Api, saved: Saved, copies: Sequence[Copy], progress: Progress, created: Collection[str]) -> list[Step]:
    """Return a step for each claim of a restore point.

    Args:
        api: A client with all permissions.
        saved: The restore point.
        copies: All copies of the namespace, the oldest first.
        progress: The operator's choices, and what an earlier attempt has done.
        created: The titles of the other objects that the restore creates.
    """
    planners = [_Claim(api, saved, item, copies, progress, created) for item in saved.claims]
    steps = [planner.step(planners) for planner in planners]
    kept = [step.name for step in steps if step.is_kept and not step.is_opted_out]
    choice.require_no_mix(_copies_of(steps), kept)
    _require_no_newer_peers(api, saved.point.namespace, steps)
    chosen = [choice.Choice(step.name, source, step.state) for step in steps for source in step.sources]
    choice.check(api, Owner.NAMESPACE, chosen)
    return steps


def instant_of(steps: Sequence[Step], instants: Mapping[int, Instant]) -> Instant:
    """Return how the data that the claims get is related in time. `instants` is Catalog.instants."""
    kept = [step for step in steps if step.is_kept and not step.is_opted_out]
    if not kept:
        return choice.instant_of(_copies_of(steps), instants)
    # Nothing records when a retained volume has lost its claim.
    times = [_time_of(step.deleted) if step.deleted else time.time() for step in kept if not step.volume]
    return Instant.SEVERAL if times and max(times) - min(times) > _TOGETHER_S else Instant.ONE


def _copies_of(steps: Sequence[Step]) -> list[Copy]:
    return [step.copy for step in steps if step.copy and not step.is_opted_out]


def _time_of(deleted: Kept | str) -> float:
    """Return when a node has set data aside, by that node's clock."""
    return Entry("", restore.name_of(deleted)).deleted_at


def _require_no_newer_peers(api: Api, namespace: str, steps: Sequence[Step]) -> None:
    """Refuse copies for an operator's claims if that operator has added another claim, which keeps its newer data."""
    names = {step.name for step in steps}
    owners = {_owner_of(step.item) for step in steps if step.copy} - {""}
    for claim in api.items(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"):
        if (resource := _owner_of(claim)) in owners and claims.name_of(claim) not in names:
            problem = f"the {resource} has the claim {claims.name_of(claim)}, which is newer than the restore point"
            remedy = f"Nothing was changed. To use the newest data, add: --keep-data\n  Or delete the {resource} first"
            raise choice.Refusal(problem, remedy)


def _owner_of(claim: Json) -> str:
    owner = custom_owner(claim)
    return printable(f"{owner['kind']} {owner['name']}", 400) if owner else ""


class _Claim:
    """Plans one claim."""

    def __init__(
        self, api: Api, saved: Saved, item: Json, copies: Sequence[Copy], progress: Progress, created: Collection[str]
    ) -> None:
        self._api = api
        self._item = item
        self._progress = progress
        self._name = claims.name_of(item)
        self._copy = saved.copies.get(self._name)
        self._may_be_rewound = saved.may_be_rewound
        # The restore point has only the volumes that were bound to the namespace. A tenant can write any volume's name.
        self._saved_volume = saved.items.get(f"PersistentVolume {item['spec'].get('volumeName')}", {})
        continued = self._copy.continues if self._copy else series.continued_by(self._saved_volume)
        self._series = continued or item["metadata"]["uid"]
        self._uids = {item["metadata"]["uid"], self._series}
        self._copies = [copy for copy in copies if copy.name == self._name and {copy.uid, copy.continues} & self._uids]
        self._uids |= {copy.uid for copy in self._copies}
        self._live = get_object(api, restore.claim_path(self._name))
        self._volume = self._retained_volume(created)
        self._is_filled = bool(self._live) and progress.filled.get(self._name) == self._live["metadata"]["uid"]

    def step(self, planners: Sequence[_Claim]) -> Step:
        volume = self._volume
        is_opted_out = claims.annotations_of(self._item).get(claims.ENABLED) == "false"
        step = Step(self._manifest(volume), volume=volume, is_opted_out=is_opted_out)
        if self._is_filled:
            return replace(step, lines=["has its data already"], is_kept=self._name in self._progress.kept)
        if self._name in self._progress.without:
            return self._without_data(step, "left out, as you have asked")
        if not self._saved_volume:
            return self._without_data(step, "had no volume")
        is_static = _PROVISIONED not in claims.annotations_of(self._saved_volume)
        if is_static and not volume and not restore.is_bound(self._live):
            name = self._saved_volume["metadata"]["name"]
            problem = f"the volume {name} of the claim {self._name} is gone, or belongs to another claim"
            without = f"To go on without this claim's data, add: --without {self._name}"
            raise AgentError(problem, f"Create that PersistentVolume again. {without}")
        facts = self._as_replica(planners) if postgres.cluster_of(self._item) else self._facts
        saved = choice.SavedClaim(
            name=self._name,
            copy=self._copy,
            newest=self._newest_copy(),
            is_local=LocalVolume.of(self._saved_volume) is not None,
            is_opted_out=is_opted_out,
            wants_newest=self._progress.keeps_data or is_opted_out,
        )
        step = replace(step, copy=choice.for_namespace(saved, facts), state=facts.state)
        step = self._with_newest(step, facts) if saved.wants_newest else self._with_copy(step, facts)
        is_deleting = "deletionTimestamp" in self._live.get("metadata", {})
        deletion = ["it is being deleted: its pods are stopped, and it is created again"] if is_deleting else []
        unused = [kept.describe() for kept in facts.candidates if kept != facts.deleted]
        remarks = [*facts.remarks, *(f"not used, and expires: the data of a deleted claim: {text}" for text in unused)]
        step = replace(step, lines=[*step.lines, *deletion, *remarks], is_deleting=is_deleting)
        is_at_risk = step.is_kept and self._may_be_rewound and not is_opted_out
        return self._with_clone(step) if is_at_risk and saved.is_local else step

    def _with_clone(self, step: Step) -> Step:
        users = pods.using(self._api, self._item["metadata"]["namespace"], [title(self._item)])
        if not (step.deleted or step.is_deleting) and any(pod["status"].get("phase") == "Running" for pod in users):
            return step
        line = "before its pods start, a clone of that data is set aside, and never expires"
        return replace(step, lines=[*step.lines, line], needs_clone=True)

    def _as_replica(self, planners: Sequence[_Claim]) -> Remains:
        """Follow a replica that its operator has replaced. The new claim has the same name, and may be the primary."""
        cluster = postgres.cluster_of(self._item)
        if postgres.cluster_of(self._live) == cluster and self._facts.state and not self._facts.state.is_lost:
            return self._facts if self._is_begun else replace(self._facts, is_in_place=True, deleted=None)
        peers = [peer for peer in planners if postgres.cluster_of(peer._item) == cluster]
        ends = [_time_of(deleted) for peer in peers if (deleted := peer._deleted)]
        if self._is_begun or not ends:
            return self._facts
        end = max(ends)
        together = [kept for kept in self._facts.candidates if abs(_time_of(kept) - end) <= _TOGETHER_S]
        closest = min(together, key=lambda kept: abs(_time_of(kept) - end), default=self._facts.deleted)
        return replace(self._facts, deleted=closest)

    @property
    def _is_begun(self) -> bool:
        return self._name in self._progress.taken or bool(self._facts.state and self._facts.state.restored)

    @property
    def _deleted(self) -> Kept | str | None:
        """The set-aside data of the restore point's series. The node of a claim that is left out may be dead."""
        if self._name in self._progress.taken or self._name in self._progress.without or not self._saved_volume:
            return self._progress.taken.get(self._name)
        return self._facts.deleted

    def _with_newest(self, step: Step, facts: Remains) -> Step:
        if facts.is_in_place:
            return replace(step, lines=["keeps its newest data"], series=self._series, is_kept=True)
        aside = ["its present data is set aside"] if facts.state and not facts.state.is_lost else []
        if facts.deleted:
            lines = [f"gets its newest data: {_describe(facts.deleted)}", *aside]
            return replace(step, lines=lines, deleted=facts.deleted, is_kept=True)
        if step.copy:
            return replace(step, lines=[f"no node has its data, so it gets the {_describe(step.copy)}", *aside])
        return self._without_data(step, "its annotation leaves it out of the backup")

    def _with_copy(self, step: Step, facts: Remains) -> Step:
        lines = [f"gets the {_describe(self._copy)}"]
        if facts.is_in_place:
            lines.append("its NEWER data is set aside on its node, and never expires")
        elif facts.state and not facts.state.is_lost:
            lines.append("its present data is set aside on its node, and never expires")
        if facts.deleted:
            lines.append(f"its NEWER data stays set aside, and no longer expires: {_describe(facts.deleted)}")
        has_newer = facts.is_in_place or bool(facts.deleted)
        newest = self._newest_copy()
        if not has_newer and newest and self._copy and newest.run > self._copy.run:
            lines.append(f"the backup target has NEWER data: the {_describe(newest)}")
            has_newer = True
        return replace(step, lines=lines, deleted=facts.deleted, has_newer=has_newer)

    def _newest_copy(self) -> Copy | None:
        return last_good([copy for copy in self._copies if copy.is_consistent], self._name) or self._copy

    @cached_property
    def _facts(self) -> Remains:
        facts = Remains(is_in_place=bool(self._volume))
        if restore.is_bound(self._live):
            volume = get_object(self._api, f"{VOLUMES}/{self._live['spec']['volumeName']}")
            facts.state = restore.inspect(self._api, self._live) if LocalVolume.of(volume) else None
            is_same = not self._uids.isdisjoint({self._live["metadata"]["uid"], series.continued_by(volume)})
            is_same |= self._live["spec"]["volumeName"] == self._item["spec"]["volumeName"]
            facts.is_in_place = is_same and not (facts.state and facts.state.is_lost)
        taken = self._progress.taken.get(self._name, "")
        restored = facts.state.restored if facts.state else ""
        if restored:  # an interrupted restore has moved data in
            facts.is_in_place = restored == taken or (facts.is_in_place and not taken)
        elif taken and facts.state and taken in facts.state.replaced:
            facts.deleted = taken
        elif not facts.is_in_place:
            self._find_deleted(facts, taken)
        return facts

    def _find_deleted(self, facts: Remains, taken: str) -> None:
        node_launcher.wait_for(lambda: {} if self._has_stale_volume() else {"is_released": True})
        found, doubts = set_aside_data.find(self._api, self._name)
        deleted = [kept for kept in found if kept.entry.is_deleted]
        own = [kept for kept in deleted if kept.entry.uid in self._uids or kept.entry.name == taken]
        if own and is_ready(get_object(self._api, f"{NODES}/{own[-1].node}")):
            facts.deleted = own[-1]
        elif own:
            doubts.append(f"{own[-1].node} is not Ready, so {own[-1].entry.name} cannot be used")
        facts.is_certain = not doubts
        facts.remarks += [f"warning: {doubt}" for doubt in doubts]
        facts.candidates = deleted

    def _has_stale_volume(self) -> bool:
        """Return whether a volume still counts as bound to a claim that was deleted a moment ago."""
        bound = [volume["spec"]["claimRef"] for volume in self._api.items(VOLUMES) if restore.is_bound(volume)]
        uids = {claim.get("uid") for claim in bound if f"{claim.get('namespace')}/{claim.get('name')}" == self._name}
        present = get_object(self._api, restore.claim_path(self._name)).get("metadata", {}).get("uid")
        return bool(uids - {present})

    def _retained_volume(self, created: Collection[str]) -> str:
        """Return the name of the claim's volume if that has outlived the claim, and no other claim has had it since."""
        if not self._saved_volume or restore.is_bound(self._live):
            return ""
        name: str = self._saved_volume["metadata"]["name"]
        volume = get_object(self._api, f"{VOLUMES}/{name}")
        if not volume:
            return name if f"PersistentVolume {name}" in created else ""
        reference = volume["spec"].get("claimRef")
        is_own = not reference or f"{reference.get('namespace')}/{reference.get('name')}" == self._name
        return name if is_own and volume["spec"].get("persistentVolumeReclaimPolicy") == "Retain" else ""

    def _manifest(self, volume: str) -> Json:
        """Return the claim without its earlier volume and that volume's origin, which may be gone."""
        if not self._saved_volume:
            return self._item
        gone = ("volumeName", "dataSource", "dataSourceRef")
        spec = {key: value for key, value in self._item["spec"].items() if key not in gone}
        return {**self._item, "spec": spec | ({"volumeName": volume} if volume else {})}

    def _without_data(self, step: Step, reason: str) -> Step:
        if self._live:
            return replace(step, lines=[f"{reason}. It stays as it is"])
        if step.volume:
            return replace(step, lines=[f"{reason}. It gets the volume {step.volume} again"])
        if custom_owner(self._item):
            return replace(step, lines=[f"{reason}. It is left to its operator"], is_omitted=True)
        return replace(step, lines=[f"{reason}. It is created EMPTY"])


def _describe(source: restore.Source) -> str:
    if isinstance(source, Copy):
        part = f", only for the directory {printable(source.directory)}" if source.directory else ""
        return f"copy {source.describe()}, {source.size / 1e6:.0f} MB{part}"
    return source.describe() if isinstance(source, Kept) else str(source)
