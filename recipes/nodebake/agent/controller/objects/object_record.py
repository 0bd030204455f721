"""The record of applied objects: the ConfigMap kube-system/nodebake-objects.

It lists the objects of the operator and of add-ons. It decides which objects are applied again, and which have left.
The admission policy own-objects.yaml lets only control planes write the ConfigMap. The record is in etcd with the
objects, so a restored backup has the record that fits its objects.

    binaryData["objects.json.gz"]       the attributes of ObjectRecord, as JSON
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json
from nodebake.protocol.updates.target import REAPPLY

from ...kube.client import Api, get_object, try_call
from ...kube.resources import CONFIG_MAPS, command_to_delete
from ..inventory import title
from ..inventory_configmap import pack, unpack_record

NAME = "nodebake-objects"
_PATH = f"{CONFIG_MAPS}/{NAME}"
_KEY = "objects.json.gz"


class AppliedObject(NamedTuple):
    """An object that a control plane has applied.

    Attributes:
        path: The object's URL path.
        uid: The object's UID. A copy of the object has another UID.
        revision: The DesiredState.revision() that was applied, or "" if the object has to be checked again.
            For an object that Helm has left behind, the title of its release.
    """

    path: str
    uid: str
    revision: str

    @property
    def is_own(self) -> bool:
        """True for an object of an add-on, whose revision begins with a generation."""
        return re.match(r"\d+-", self.revision) is not None

    @property
    def namespace(self) -> str:
        """The namespace that has the object, or that the object is. "" for other cluster-wide objects."""
        match = re.match(r"(?:/api/v1|/apis/[^/]+/[^/]+)/namespaces/([^/]+)", self.path)
        return match[1] if match else ""


@dataclass(frozen=True, slots=True)
class ObjectRecord:
    """The content of the record.

    Attributes:
        entries: Title of the stored object -> entry, in the order of the first application.
        removed: Titles of the entries that the target does not have.
    """

    entries: Mapping[str, AppliedObject] = field(default_factory=dict)
    removed: Sequence[str] = ()

    @property
    def wanted(self) -> list[str]:
        """The titles of the entries that the target has."""
        removed = set(self.removed)
        return [name for name in self.entries if name not in removed]

    @property
    def namespaces(self) -> set[str]:
        """The namespaces in which objects of the operator count as applied."""
        entries = [self.entries[name] for name in self.wanted]
        return {entry.namespace for entry in entries if entry.revision and not entry.is_own} - {""}

    def without(self, settled: Mapping[str, AppliedObject]) -> ObjectRecord:
        """Return the record without these entries, unless they have changed."""
        entries = {name: entry for name, entry in self.entries.items() if settled.get(name) != entry}
        return ObjectRecord(entries, [name for name in self.removed if name in entries])


_RECORD = Reader(
    ObjectRecord,
    f"the record of applied objects in the ConfigMap {NAME}",
    "To start a new record, which forgets the pending removals, run:"
    f" {command_to_delete(NAME)}. Then run on a control plane: {REAPPLY}",
    required=("entries", "removed"),
)


def possible_titles(item: Json) -> tuple[str, str]:
    """Return the title of a manifest's object if its kind has namespaces, and the title if its kind has none.

    A manifest may leave out the namespace "default". It may also name a namespace that the API server ignores.
    """
    name = item["metadata"]["name"]
    namespace = item["metadata"].get("namespace") or "default"
    namespaced = title({**item, "metadata": {"name": name, "namespace": namespace}})
    return namespaced, title({**item, "metadata": {"name": name}})


def missing_from(objects: Iterable[Json], titles: Iterable[str]) -> list[str]:
    """Return the titles of entries that belong to none of these objects."""
    wanted = {name for item in objects for name in possible_titles(item)}
    return [name for name in titles if name not in wanted]


def get(api: Api) -> ObjectRecord:
    """Return the record. It is empty if the ConfigMap is missing.

    Raises:
        UnreadableRecord: The ConfigMap is damaged.
        ApiError: The API server refuses the request.
        OSError: The API server does not answer.
    """
    return _parse(get_object(api, _PATH))


def modify(api: Api, change: Callable[[ObjectRecord], ObjectRecord]) -> None:
    """Apply a change to the stored record. Repeat if another control plane was faster.

    Raises:
        UnreadableRecord: The ConfigMap is damaged, and stays as it is.
        ApiError: The API server refuses a request.
        OSError: The API server does not answer.
    """
    while True:
        stored = get_object(api, _PATH)
        before = _parse(stored)
        record = change(before)
        if record == before:
            return
        document = json.dumps({"entries": record.entries, "removed": record.removed})
        config_map = {"metadata": stored.get("metadata", {"name": NAME}), "binaryData": {_KEY: pack(document.encode())}}
        method, path = ("PUT", _PATH) if stored else ("POST", CONFIG_MAPS)
        if try_call(api, method, path, config_map):
            return


def _parse(config_map: Json) -> ObjectRecord:
    if not config_map:
        return ObjectRecord()
    record = _RECORD.parse(unpack_record(config_map.get("binaryData", {}).get(_KEY, ""), _RECORD))
    return ObjectRecord(record.entries, [name for name in record.removed if name in record.entries])
