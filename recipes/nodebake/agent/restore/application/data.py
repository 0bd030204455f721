"""Find what remains of a moment's claims, and describe the data that choice.py gives them. This only reads."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...backup import choice, node_launcher, restore, set_aside_data
from ...backup.choice import Remains
from ...backup.hold_owner import Owner
from ...backup.namespace_restores import Progress
from ...backup.restore import VolumeState
from ...backup.set_aside_data import Kept
from ...backup_store import series
from ...backup_store.repository import Copy, last_good
from ...host.log import printable
from ...kube.as_node import is_ready
from ...kube.client import Api, get_object
from ...kube.resources import NODES, VOLUMES
from ...volumes.directory import LocalVolume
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
        state: The local volume of the present claim, or None.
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

    @property
    def name(self) -> str:
        """NAMESPACE/CLAIM."""
        return claims.name_of(self.item)

    @property
    def sources(self) -> list[Kept | str | Copy]:
        """The data that moves in, in order."""
        return [source for source in (self.deleted, self.copy) if source]


def plan(api: Api, saved: Saved, copies: Sequence[Copy], progress: Progress, created: Collection[str]) -> list[Step]:
    """Return a step for each claim of a moment.

    Args:
        api: A client with all permissions.
        saved: The moment.
        copies: All copies of the namespace, the oldest first.
        progress: The operator's choices, and what an earlier attempt has done.
        created: The titles of the other objects that the restore creates.
    """
    steps = [_Claim(api, saved, item, copies, progress).step(created) for item in saved.claims]
    chosen = [choice.Choice(step.name, source, step.state) for step in steps for source in step.sources]
    choice.check(api, Owner.NAMESPACE, chosen)
    return steps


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
            without = f"To go on without this claim's data, add: --without {self._name}"
            raise AgentError(problem, f"Create that PersistentVolume again. {without}")
        facts = self._facts(volume)
        is_opted_out = claims.annotations_of(self._item).get(claims.ENABLED) == "false"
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
        return replace(step, lines=[*step.lines, *deletion, *facts.remarks], is_deleting=is_deleting)

    def _with_newest(self, step: Step, facts: Remains) -> Step:
        if facts.is_in_place:
            return replace(step, lines=["keeps its newest data"], series=self._series)
        aside = ["its present data is set aside"] if facts.state and not facts.state.is_lost else []
        if facts.deleted:
            lines = [f"gets its newest data: {_describe(facts.deleted)}", *aside]
            return replace(step, lines=lines, deleted=facts.deleted)
        if step.copy:
            return replace(step, lines=[f"no node has its data, so it gets the {_describe(step.copy)}", *aside])
        return replace(step, lines=[f"its annotation leaves it out of the backup. It {self._fate(step.volume)}"])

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

    def _facts(self, retained: str) -> Remains:
        facts = Remains(is_in_place=bool(retained))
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


def _describe(source: restore.Source) -> str:
    if isinstance(source, Copy):
        part = f", only for the directory {printable(source.directory)}" if source.directory else ""
        return f"copy {source.describe()}, {source.size / 1e6:.0f} MB{part}"
    return source.describe() if isinstance(source, Kept) else str(source)
