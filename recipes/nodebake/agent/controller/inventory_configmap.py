"""The inventory record: a ConfigMap that all control planes share, kube-system/nodebake-inventory.

    data.generation                     the inventory's generation, for administrators
    data.applied                        the same generation after the objects that it makes due were applied, "0" before
    data.plan                           the sequence of the last plan whose objects were applied, "" in an empty cluster
    data.withheld                       only while a new cluster starts no application: InventoryRecord.earlier
    binaryData["inventory.json.gz"]     the inventory, unchanged from the artifact
    binaryData["deployed.json.gz"]      the inventory of that plan's target, if it is another one
    binaryData["refused.json.gz"]       objects that the API server refused: title -> reason

The admission policy own-objects.yaml lets only control planes write the ConfigMap. The next control plane replaces an
unreadable record, unless that would apply objects without a plan: see deployment.check_replacement().
"""

from __future__ import annotations

import base64
import gzip
import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple

from nodebake.protocol.typed_json import Key, Reader, UnreadableRecord
from nodebake.protocol.types import Json
from nodebake.protocol.updates.target import ClusterTarget

from ..kube.client import Api, get_object, try_call
from ..kube.resources import CONFIG_MAPS, NAMESPACE, command_to_delete
from .inventory import INVENTORY_FILE, Inventory, parse

NAME = "nodebake-inventory"
REFERENCE = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": NAMESPACE, "name": NAME}}
_INVENTORY = "inventory.json.gz"
_DEPLOYED = "deployed.json.gz"
_REFUSED = "refused.json.gz"
_MAX_SIZE = 16 << 20  # bytes after decompression; the inventory of 5,000 machines has 1.5 MB
_MAX_REASONS = 100  # more would not fit in a ConfigMap, so further objects have only a title


@dataclass(frozen=True, slots=True)
class InventoryRecord:
    """The content of the record.

    Attributes:
        inventory: The cluster's inventory, or None if the record is not valid.
        applied: True after a control plane with this inventory has tried the objects with credentials.
        refused: Title of an object that the API server has refused -> reason.
        version: The ConfigMap's resourceVersion, or None if the record is new.
        deployed: The inventory of the last target whose objects were all applied or refused. None in an empty cluster.
        sequence: ClusterTarget.sequence of that target.
        withholds: True while a new cluster starts no application. See first_start.py.
        earlier: The trace of an earlier installation that is the reason, or "" while the machines look for one.
        damage: Why the record is not valid, or "".
    """

    inventory: Inventory | None
    applied: bool = False
    refused: Mapping[str, str] = field(default_factory=dict)
    version: str | None = None
    deployed: Inventory | None = None
    sequence: int = 0
    withholds: bool = False
    earlier: str = ""
    damage: str = field(default="", compare=False)

    @property
    def generation(self) -> int:
        return self.inventory.generation if self.inventory is not None else 0

    def holds(self, inventory: Inventory) -> bool:
        """Return whether the record has exactly this inventory."""
        return self.inventory is not None and self.inventory.document == inventory.document

    def has_deployed(self, target: ClusterTarget) -> bool:
        """Return whether each object was applied or refused for the plan of this target."""
        return self.deployed is not None and self.sequence == target.sequence and self.deployed.is_of(target.build)

    def prevails_over(self, inventory: Inventory) -> bool:
        """Return whether the record is valid, and this inventory must not replace it."""
        return self.inventory is not None and not inventory.replaces(self.inventory)


class _Data(NamedTuple):
    applied: str
    plan: str
    withheld: str | None = None


class _BinaryData(NamedTuple):
    inventory: Annotated[str, Key(_INVENTORY)]
    refused: Annotated[str, Key(_REFUSED)]
    deployed: Annotated[str | None, Key(_DEPLOYED)] = None


class _ConfigMap(NamedTuple):
    data: _Data
    binary: Annotated[_BinaryData, Key("binaryData")]


REMEDY = (
    "To apply all objects of the target generation now, although its update has not finished, run:"
    f" {command_to_delete(NAME)}. Or resume the update, or roll it back"
)
_CONFIG_MAP = Reader(_ConfigMap, f"the ConfigMap {NAME}", REMEDY)
_REASONS = Reader(dict[str, str], f"{_REFUSED} in the ConfigMap {NAME}", REMEDY)


def read(config_map: Json) -> InventoryRecord:
    """Return the record in a ConfigMap. Its inventory is None if the ConfigMap is damaged."""
    version = str(config_map["metadata"]["resourceVersion"])
    try:
        data, binary = _CONFIG_MAP.convert(config_map)
        if not (data.plan or "0").isdecimal():
            raise _CONFIG_MAP.error("the field data.plan must be an integer")
        inventory = _unpack_inventory(binary.inventory, _INVENTORY)
        deployed = inventory if binary.deployed is None else _unpack_inventory(binary.deployed, _DEPLOYED)
        refused = _REASONS.parse(unpack_record(binary.refused, _REASONS))
    except UnreadableRecord as error:
        return InventoryRecord(None, version=version, damage=error.problem)
    is_applied = data.applied == str(inventory.generation)
    return InventoryRecord(
        inventory,
        is_applied,
        refused,
        version,
        deployed if data.plan else None,
        int(data.plan or 0),
        withholds=data.withheld is not None,
        earlier=data.withheld or "",
    )


def _unpack_inventory(packed: str, key: str) -> Inventory:
    reader = INVENTORY_FILE.at(f"{key} in the ConfigMap {NAME}", REMEDY)
    return parse(unpack_record(packed, reader), reader)


def config_map(record: InventoryRecord) -> Json:
    """Return the ConfigMap of a record. If record.version is set, the ConfigMap can replace only that version."""
    if record.inventory is None:
        raise ValueError(f"cannot write the ConfigMap {NAME} without an inventory")
    metadata: Json = {"name": NAME, "namespace": NAMESPACE, "labels": {"app.kubernetes.io/managed-by": "nodebake"}}
    if record.version is not None:
        metadata["resourceVersion"] = record.version
    reasons = {
        title: reason if index < _MAX_REASONS else "" for index, (title, reason) in enumerate(record.refused.items())
    }
    data = {"generation": str(record.generation), "applied": str(record.generation if record.applied else 0)}
    binary = {_INVENTORY: pack(record.inventory.document), _REFUSED: pack(json.dumps(reasons).encode())}
    data["plan"] = str(record.sequence) if record.deployed else ""
    if record.withholds:
        data["withheld"] = record.earlier
    if record.deployed and not record.holds(record.deployed):
        binary[_DEPLOYED] = pack(record.deployed.document)
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "data": data,
        "binaryData": binary,
    }


def get(api: Api) -> InventoryRecord | None:
    """Return the inventory record, or None if there is none."""
    stored = get_object(api, f"{CONFIG_MAPS}/{NAME}")
    return read(stored) if stored else None


def put(api: Api, record: InventoryRecord) -> bool:
    """Write a record, replacing record.version. Return False if another control plane was faster."""
    method, path = ("POST", CONFIG_MAPS) if record.version is None else ("PUT", f"{CONFIG_MAPS}/{NAME}")
    return try_call(api, method, path, config_map(record))


def pack(document: bytes) -> str:
    """Compress a document for the binaryData of a ConfigMap."""
    return base64.b64encode(gzip.compress(document, mtime=0)).decode()


def unpack(packed: str) -> bytes:
    """Return the document that pack() has compressed. Raise ValueError or zlib.error if it is damaged."""
    decompressor = zlib.decompressobj(wbits=31)
    document = decompressor.decompress(base64.b64decode(packed), _MAX_SIZE)
    if not decompressor.eof:
        raise ValueError("a compressed field of a ConfigMap is incomplete or too large")
    return document


def unpack_record(packed: str, reader: Reader[Any]) -> bytes:
    """Like unpack(), but raise the reader's UnreadableRecord."""
    try:
        return unpack(packed)
    except (ValueError, zlib.error):
        raise reader.error("its compressed content is missing, damaged or too large") from None
