"""Find the operator's objects that the cluster does not get, and name them in warnings."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.kubernetes import generated

_SHOWN: Final = 20  # objects in one warning


class _Name(NamedTuple):
    kind: str
    namespace: str
    name: str


class Owners:
    """Decide which exported objects the cluster creates itself, such as the pods of a Deployment."""

    def __init__(self, manifests: Sequence[Manifest]) -> None:
        self._manifests = manifests
        self._names = {_name(manifest.content) for manifest in manifests}

    def creates(self, item: Object) -> bool:
        """Return whether the cluster creates an object, so that applying it would add a stale copy."""
        owner = _controller(item)
        if owner and _has_data(item, owner):
            return False
        return generated.is_made_by_cluster(item) or (owner is not None and self._has(owner, item))

    def warnings(self) -> Iterator[BakeWarning]:
        """Yield a warning for each file with such objects, and for each missing owner of other objects."""
        by_file = defaultdict(list)
        by_owner = defaultdict(list)
        for manifest in self._manifests:
            if self.creates(manifest.content):
                by_file[Path(manifest.origin)].append(manifest)
            elif (owner := _controller(manifest.content)) and not self._has(owner, manifest.content):
                by_owner[owner].append(manifest)
        for file, skipped in by_file.items():
            text = (
                f"{file}: the build leaves out objects that the cluster or their owners create: "
                f"{_titles(skipped)}. Remove them from the file"
            )
            yield BakeWarning(Kind.SKIPPED_OBJECT, text, file.name)
        for owner, orphans in by_owner.items():
            text = (
                f"{orphans[0].where}: extraObjects lacks the {owner.kind} {owner.name}, so the cluster gets "
                f"{_titles(orphans)} without this owner. Add the owner instead, or remove metadata.ownerReferences"
            )
            yield BakeWarning(Kind.MISSING_OBJECT, text, "/".join(owner))

    def _has(self, owner: _Name, item: Object) -> bool:
        candidates = {owner, owner._replace(namespace="default")}  # the owner's kind may have no namespaces
        if owner.kind == "ReplicaSet":  # `kubectl get deployments,pods` leaves out the link between the two
            for suffix in kinds.texts_at(item, "metadata", "labels", "pod-template-hash"):
                candidates.add(owner._replace(kind="Deployment", name=owner.name.removesuffix(f"-{suffix}")))
        return not candidates.isdisjoint(self._names)


def replaced_copies(manifests: Iterable[Manifest]) -> Iterator[BakeWarning]:
    """Yield a warning for each object that loses content to a later copy. definitions.py compares definitions."""
    latest: dict[str, Manifest] = {}
    for manifest in manifests:
        title = kinds.stored_title(manifest.content)
        earlier = latest.get(title)
        latest[title] = manifest
        if earlier and not kinds.is_definition(earlier.content) and not _includes(manifest.content, earlier.content):
            text = (
                f"{earlier.where}: the {title} is replaced by another copy at {manifest.where}. "
                "Merge the two copies, or rename one"
            )
            yield BakeWarning(Kind.SKIPPED_OBJECT, text, title.replace(" ", "/"))


def _includes(later: object, earlier: object) -> bool:
    if isinstance(later, dict) and isinstance(earlier, dict):
        return all(_includes(later.get(key), value) for key, value in earlier.items())
    return later == earlier


def _name(item: Object) -> _Name:
    return _Name(item["kind"], kinds.namespace(item), item["metadata"]["name"])


def _controller(item: Object) -> _Name | None:
    for reference in kinds.values_at(item, ["metadata", "ownerReferences"]):
        match reference:
            case {"controller": True, "kind": str(kind), "name": str(name)}:
                return _Name(kind, kinds.namespace(item), name)
    return None


def _has_data(item: Object, owner: _Name) -> bool:
    """Return whether the owner would create something else: a new password, or a claim on another volume."""
    return kinds.group_kind(item) in (("", "Secret"), ("", "PersistentVolumeClaim")) and owner.kind != "Pod"


def _titles(manifests: Sequence[Manifest]) -> str:
    titles = ", ".join(kinds.title(manifest.content) for manifest in manifests[:_SHOWN])
    return titles if len(manifests) <= _SHOWN else f"{titles} and {len(manifests) - _SHOWN} more"
