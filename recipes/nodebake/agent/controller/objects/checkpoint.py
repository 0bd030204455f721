"""The checkpoint: undo records of what updates have changed since the generation to which a rollback returns.

The records are Secrets, so etcd replicates, encrypts and backs them up with the objects that they describe.
They have REVISION_LABEL, with which only cluster administrators can write a Secret (charts/records.py).

The first record of a thing wins. A rollback deletes each record that it has carried out, so that the next update saves
the state of its own time. All methods raise ApiError, UnreadableRecord or OSError.
"""

from __future__ import annotations

import base64
import hashlib
import json
from dataclasses import dataclass
from enum import StrEnum
from http import HTTPStatus
from typing import Any, NamedTuple, overload

from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json
from nodebake.protocol.updates.target import Build, ClusterTarget

from ...kube.client import METADATA, Api, get_object, try_call
from .. import inventory, inventory_configmap
from . import object_record
from .data_objects import holds_data
from .object_record import AppliedObject

LABEL = "nodebake.local/checkpoint"
_KIND_LABEL = "nodebake.local/undo"
_RECORD_LABEL = "nodebake.local/undo-record"
# It always exists and has no pods. In kube-system, many charts may read Secrets, and would get those of all namespaces.
_NAMESPACE = "kube-node-lease"
_SECRETS = f"/api/v1/namespaces/{_NAMESPACE}/secrets"
_PART_SIZE = 1_200_000  # characters of base64. A Secret holds 1 MiB, and so may the object that a record describes


def keeps_newer_form(title: str) -> bool:
    """Return whether a rollback leaves the existing object with this title as it is."""
    return holds_data(title) and not title.startswith("Namespace ")


class Kind(StrEnum):
    """The kinds of undo records."""

    BASE = "base"
    BUILD = "build"  # see update/command/node_files.py
    COPY = "copy"  # of a claim, see update/command/claims/earlier_data.py
    OBJECT = "object"  # the live object, or {} if the update has added it
    RELEASE = "release"  # see charts/release_rollback.py


class Base(NamedTuple):
    """The cluster's own records at the checkpoint.

    Attributes:
        inventory: The inventory whose objects were applied.
        entries: ObjectRecord.entries, without the pending removals.
    """

    inventory: inventory.Inventory
    entries: dict[str, AppliedObject]


class _SavedBase(NamedTuple):
    inventory: str
    entries: dict[str, AppliedObject]


class _Index(NamedTuple):
    """The thing that an undo record is about, and the names of the Secrets with the record's further parts."""

    title: str
    others: list[str]


def undo_reader[T](kind: type[T]) -> Reader[T]:
    """Return a reader for Checkpoint.read(), which names the record and the remedy."""
    return Reader(kind, "an undo record", "Delete the record's Secret")


_JSON = undo_reader(Json)
_SAVED_BASE = undo_reader(_SavedBase)
_INDEX = undo_reader(_Index)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The undo records that lead back to one build. Records of other checkpoints are ignored.

    Attributes:
        api: A client that may read and change all objects.
    """

    api: Api
    build: Build

    @classmethod
    def begin(cls, api: Api, target: ClusterTarget) -> Checkpoint | None:
        """Return the checkpoint in which an update has to save its changes, or None if no rollback can undo them."""
        if target.is_rollback or target.rollback_build is None:
            return None
        checkpoint = cls(api, target.rollback_build)
        if not checkpoint.has(Kind.BASE, ""):
            base = checkpoint.base()
            if base is None:  # also for an outdated plan, which must not delete the records of its successor
                return None
            checkpoint._delete_all(f"{LABEL},{LABEL}!={checkpoint._label}")
            checkpoint.save(Kind.BASE, "", _SavedBase(base.inventory.document.decode(), base.entries)._asdict())
        return checkpoint

    def base(self) -> Base | None:
        """Return None if the cluster has left the build without undo records, for example before a restore of etcd."""
        # In this order, a concurrent update cannot change the records unnoticed, because it saves them first.
        record = inventory_configmap.get(self.api)
        applied = object_record.get(self.api)
        if saved := self.read(Kind.BASE, _SAVED_BASE).get(""):
            reader = _located(inventory.INVENTORY_FILE, self._name(Kind.BASE, ""))
            return Base(inventory.parse(saved.inventory.encode(), reader), saved.entries)
        if record and record.deployed and record.deployed.is_of(self.build):
            return Base(record.deployed, {name: applied.entries[name] for name in applied.wanted})
        return None

    def has(self, kind: Kind, title: str) -> bool:
        """Return whether a thing has an undo record. Delete a Secret of somebody else that occupies its name."""
        path = f"{_SECRETS}/{self._name(kind, title)}"
        stored = get_object(self.api, path, METADATA)
        if stored and REVISION_LABEL not in stored["metadata"].get("labels", {}):
            self.api.call("DELETE", path, {"preconditions": {"uid": stored["metadata"]["uid"]}})
            return False
        return bool(stored)

    def save(self, kind: Kind, title: str, content: Json) -> None:
        """Store an undo record, unless the thing has one. Its last Secret names the others, and completes it."""
        if self.has(kind, title):
            return
        name = self._name(kind, title)
        labels = {REVISION_LABEL: "0", LABEL: self._label, _KIND_LABEL: kind, _RECORD_LABEL: name}
        packed = inventory_configmap.pack(json.dumps(content).encode())
        others = []
        for start in range(_PART_SIZE, len(packed), _PART_SIZE):
            metadata = {"generateName": f"{name}-", "labels": labels}
            part = {"metadata": metadata, "data": {"content": packed[start : start + _PART_SIZE]}}
            others.append(self.api.call("POST", _SECRETS, part, accept=METADATA)["metadata"]["name"])
        index = base64.b64encode(json.dumps(_Index(title, others)).encode()).decode()
        secret = {
            "metadata": {"name": name, "labels": labels},
            "data": {"content": packed[:_PART_SIZE], "index": index},
        }
        if not try_call(self.api, "POST", _SECRETS, secret):
            self.save(kind, title, content)  # usually, another control plane was faster

    def save_object(self, title: str, live: Json) -> None:
        """Save an object that is about to be changed or deleted, or {} for one that is about to be added."""
        if not keeps_newer_form(title):
            self.save(Kind.OBJECT, title, live)

    @overload
    def read(self, kind: Kind) -> dict[str, Json]: ...
    @overload
    def read[T](self, kind: Kind, reader: Reader[T]) -> dict[str, T]: ...
    def read(self, kind: Kind, reader: Reader[Any] = _JSON) -> dict[str, Any]:
        """Return title -> content of the undo records, or raise UnreadableRecord. `reader` is from undo_reader()."""
        selector = f"{REVISION_LABEL},{LABEL}={self._label},{_KIND_LABEL}={kind}"
        secrets = {item["metadata"]["name"]: item["data"] for item in self.api.items(_SECRETS, labelSelector=selector)}
        records = {}
        for name, data in secrets.items():
            if "index" in data:
                title, others = _located(_INDEX, name).parse(base64.b64decode(data["index"]))
                packed = "".join(secrets.get(part, {}).get("content", "") for part in (name, *others))
                located = _located(reader, name)
                records[title] = located.parse(inventory_configmap.unpack_record(packed, located))
        return records

    def forget(self, kind: Kind, title: str) -> None:
        """Delete an undo record."""
        name = self._name(kind, title)
        try_call(self.api, "DELETE", f"{_SECRETS}/{name}", tolerated=(HTTPStatus.NOT_FOUND,))
        self._delete_all(f"{_RECORD_LABEL}={name}")

    def forget_all(self, kind: Kind) -> None:
        """Delete all undo records of a kind."""
        self._delete_all(f"{LABEL}={self._label},{_KIND_LABEL}={kind}")

    def command_to_forget(self, kind: Kind, title: str) -> str:
        """Return the command with which an administrator leaves a thing out of the rollback."""
        return f"kubectl -n {_NAMESPACE} delete secret {self._name(kind, title)}"

    @property
    def _label(self) -> str:
        return self.build.generation.digest or str(self.build.number)

    def _name(self, kind: Kind, title: str) -> str:
        return "nodebake-undo-" + hashlib.sha256(f"{self._label} {kind} {title}".encode()).hexdigest()[:32]

    def _delete_all(self, selector: str) -> None:
        self.api.call("DELETE", _SECRETS, query={"labelSelector": selector})


def _located[T](reader: Reader[T], secret: str) -> Reader[T]:
    remedy = f"To roll back without that record, run: kubectl -n {_NAMESPACE} delete secret {secret}"
    return reader.at(f"the undo record in the Secret {secret}", remedy)
