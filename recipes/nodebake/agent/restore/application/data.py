"""Decide which data each claim of a moment gets. This only reads. The functions raise AgentError or OSError."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace

from nodebake.protocol import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...host.log import printable
from ...kube.as_node import is_ready
from ...kube.client import Api, get_object
from ...kube.resources import NODES
from ...volumes import node_program, recall, restore, series
from ...volumes.directory import LocalVolume
from ...volumes.namespace_restores import Progress
from ...volumes.recall import Kept
from ...volumes.repository import Copy, last_good
from ...volumes.restore import VolumeState
from ...volumes.survey import VOLUMES
from .moments import Saved

_PROVISIONED = "pv.kubernetes.io/provisioned-by"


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
    """

    item: Json
    lines: Sequence[str] = ()
    volume: str = ""
    deleted: Kept | str | None = None
    copy: Copy | None = None
    series: str = ""
    has_newer: bool = False
    is_deleting: bool = False

    @property
    def name(self) -> str:
        """NAMESPACE/CLAIM."""
        return claims.name_of(self.item)

    @property
    def sources(self) -> list[Kept | str | Copy]:
        """The data that moves in, in order."""
        return [source for source in (self.deleted, self.copy) if source]


@dataclass
class _Facts:
    """What is left of a claim.

    Attributes:
        state: The local volume of the present claim, or None.
        is_in_place: The present claim, or the retained volume, has the newest data of the moment's series.
        is_deleting: See Step.
        deleted: The newest set-aside data of that series, or None.
        remarks: Lines about other data, and about nodes that cannot be asked.
        is_certain: No node has newer data than is known here.
    """

    state: VolumeState | None = None
    is_in_place: bool = False
    is_deleting: bool = False
    deleted: Kept | str | None = None
    remarks: list[str] = field(default_factory=list)
    is_certain: bool = True


def plan(api: Api, saved: Saved, copies: Sequence[Copy], progress: Progress, created: Collection[str]) -> list[Step]:
    """Return a step for each claim of a moment.

    Args:
        api: A client with all permissions.
        saved: The moment.
        copies: All copies of the namespace, the oldest first.
        progress: The operator's choices, and what an earlier attempt has done.
        created: The titles of the other objects that the restore creates.
    """
    return [_Claim(api, saved, item, copies, progress).step(created) for item in saved.claims]


class _Claim:
    """Plans one claim."""

    def __init__(self, api: Api, saved: Saved, item: Json, copies: Sequence[Copy], progress: Progress) -> None:
        self._api = api
        self._item = item
        self._progress = progress
        self._name = claims.name_of(item)
        self._copy = saved.copies.get(self._name)
        # The moment has only the volumes that were bound to the namespace. A tenant can write any volume's name.
        self._saved_volume = saved.items.get(f"PersistentVolume {item['spec'].get('volumeName')}", {})
        continued = self._copy.continues if self._copy else series.continued_by(self._saved_volume)
        self._series = continued or item["metadata"]["uid"]
        self._uids = {item["metadata"]["uid"], self._series}
        self._copies = [copy for copy in copies if copy.name == self._name and {copy.uid, copy.continues} & self._uids]
        self._uids |= {copy.uid for copy in self._copies}
        self._live = get_object(api, restore.claim_path(self._name))
        self._without = f"To go on without this claim's data, add: --without {self._name}"

    def step(self, created: Collection[str]) -> Step:
        volume = self._retained_volume(created)
        step = Step(self._manifest(volume), volume=volume)
        if self._live and self._progress.filled.get(self._name) == self._live["metadata"]["uid"]:
            return replace(step, lines=["has its data already"])
        if self._name in self._progress.without:
            return replace(step, lines=[f"left out, as you have asked. It {self._fate(volume)}"])
        if not self._saved_volume:
            return replace(step, lines=[f"had no volume. It {self._fate(volume)}"])
        is_static = _PROVISIONED not in claims.annotations_of(self._saved_volume)
        if is_static and not volume and not restore.is_bound(self._live):
            name = self._saved_volume["metadata"]["name"]
            problem = f"the volume {name} of the claim {self._name} is gone, or belongs to another claim"
            raise AgentError(problem, f"Create that PersistentVolume again. {self._without}")
        facts = self._facts(volume)
        step = self._with_newest(step, facts) if self._wants_newest(facts) else self._with_copy(step, facts)
        self._require_room(step, facts.state)
        return replace(step, lines=[*step.lines, *facts.remarks], is_deleting=facts.is_deleting)

    def _wants_newest(self, facts: _Facts) -> bool:
        """Return False if the claim gets the moment's copy. Raise AgentError if only the operator can go on."""
        is_local = LocalVolume.of(self._saved_volume) is not None
        if self._progress.keeps_data or claims.annotations_of(self._item).get(claims.ENABLED) == "false":
            return True
        if self._copy and is_local:
            return False
        problem = f"the moment has no copy of {self._name}"
        remedies = [self._without]
        if self._copy:
            problem = f"Nodebake cannot write to the volume of {self._name}, which is not local"
            remedies.append(f"To get the copy {self._copy.id} as an archive, read {restore.PAGE}")
        if facts.is_in_place or facts.deleted:
            remedies.insert(0, "To use the newest data of all claims, add: --keep-data")
        raise AgentError(problem, "\n  ".join(["Nothing was changed.", *remedies]))

    def _with_newest(self, step: Step, facts: _Facts) -> Step:
        if facts.is_in_place:
            return replace(step, lines=["keeps its newest data"], series=self._series)
        aside = ["its present data is set aside"] if facts.state and not facts.state.is_lost else []
        if facts.deleted:
            return replace(
                step, lines=[f"gets its newest data: {_describe(facts.deleted)}", *aside], deleted=facts.deleted
            )
        if not facts.is_certain:
            remedy = "\n  ".join(["Nothing was changed.", *facts.remarks, self._without])
            raise AgentError(f"the newest data of {self._name} may be on a machine that does not answer", remedy)
        copy = self._newest_copy()
        if copy and LocalVolume.of(self._saved_volume):
            return replace(step, lines=[f"no node has its data, so it gets the {_describe(copy)}", *aside], copy=copy)
        if claims.annotations_of(self._item).get(claims.ENABLED) == "false":
            return replace(step, lines=[f"its annotation leaves it out of the backup. It {self._fate(step.volume)}"])
        raise AgentError(f"no node has the data of {self._name}, and no copy can be restored", self._without)

    def _with_copy(self, step: Step, facts: _Facts) -> Step:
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
        return replace(step, lines=lines, deleted=facts.deleted, copy=self._copy, has_newer=has_newer)

    def _newest_copy(self) -> Copy | None:
        return last_good([copy for copy in self._copies if copy.is_consistent], self._name) or self._copy

    def _facts(self, retained: str) -> _Facts:
        facts = _Facts(is_in_place=bool(retained))
        if "deletionTimestamp" in self._live.get("metadata", {}):
            facts.is_deleting = True
            facts.remarks.append("it is being deleted: its pods are stopped, and it is created again")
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

    def _find_deleted(self, facts: _Facts, taken: str) -> None:
        node_program.wait_for(lambda: {} if self._has_stale_volume() else {"is_released": True})
        found, doubts = recall.find(self._api, self._name)
        deleted = [kept for kept in found if kept.entry.is_deleted]
        own = [kept for kept in deleted if kept.entry.uid in self._uids or kept.entry.name == taken]
        if own and is_ready(get_object(self._api, f"{NODES}/{own[-1].node}")):
            facts.deleted = own[-1]
        elif own:
            doubts.append(f"{own[-1].node} is not Ready, so {own[-1].entry.name} cannot be used")
        facts.is_certain = not doubts
        facts.remarks += [f"warning: {doubt}" for doubt in doubts]
        others = [kept for kept in deleted if kept != facts.deleted]
        facts.remarks += [f"not used, and expires: the data of a deleted claim: {kept.describe()}" for kept in others]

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

    def _fate(self, volume: str) -> str:
        if self._live:
            return "stays as it is"
        return f"gets the volume {volume} again" if volume else "is created EMPTY"

    def _require_room(self, step: Step, state: VolumeState | None) -> None:
        if step.copy and state and state.restored != step.copy.id and step.copy.size > state.usable_bytes:
            megabytes = (step.copy.size - state.usable_bytes) / 1e6 + 1
            remedy = f"Free {megabytes:.0f} MB there. The replaced data stays on the disk"
            raise AgentError(f"the disk of {state.volume.path} on {state.volume.node} is too full", remedy)


def _describe(source: restore.Source) -> str:
    if isinstance(source, Copy):
        part = f", only for the directory {printable(source.directory)}" if source.directory else ""
        return f"copy {source.describe()}, {source.size / 1e6:.0f} MB{part}"
    return source.describe() if isinstance(source, Kept) else str(source)
