"""The record: a ConfigMap that all control planes share, kube-system/nodebake-inventory.

    data.generation                     the inventory's generation, for administrators
    data.applied                        the same generation after its objects were applied, "0" before
    data.seal                           HMAC of all other fields, which proves that a control plane wrote them
    binaryData["inventory.json.gz"]     the inventory, unchanged from the artifact
    binaryData["refused.json.gz"]       objects that the API server refused: title -> reason

Other users may write ConfigMaps in kube-system too. So the seal is checked before anything is decompressed. A record
without a valid seal is ignored, and the next control plane replaces it.
"""

from __future__ import annotations

import base64
import gzip
import hmac
import json
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from ..kube.client import Api, ApiError
from ..kube.resources import CONFIG_MAPS, NAMESPACE
from ..protocol.types import Json
from .inventory import Inventory, parse

NAME = "nodebake-inventory"
_INVENTORY = "inventory.json.gz"
_REFUSED = "refused.json.gz"
_LARGEST = 16 << 20  # maximum size in bytes after decompression; the inventory of 5,000 machines has 1.5 MB
_REASONS = 100  # maximum number of reasons; more would not fit in a ConfigMap, so further objects have only a title

Seal = Callable[[bytes], str]


@dataclass(frozen=True, slots=True)
class InventoryRecord:
    """The content of the record.

    inventory: None if the record is not valid
    applied: True after every object of this generation was either applied or refused
    refused: title of the object -> reason
    version: the ConfigMap's resourceVersion, None if the record is new
    """

    inventory: Inventory | None
    applied: bool = False
    refused: Mapping[str, str] = field(default_factory=dict)
    version: str | None = None

    @property
    def generation(self) -> int:
        return self.inventory.generation if self.inventory is not None else 0


def read(config_map: Json, seal: Seal) -> InventoryRecord:
    """Return the record in a ConfigMap. Its inventory is None if somebody else wrote the ConfigMap."""
    version = str(config_map["metadata"]["resourceVersion"])
    try:
        data = dict(config_map["data"])
        binary = dict(config_map["binaryData"])
        if not hmac.compare_digest(str(data.pop("seal")).encode(), _seal(data, binary, seal).encode()):
            return InventoryRecord(None, version=version)
        inventory = parse(_unpack(binary[_INVENTORY]))
        refused = {str(title): str(reason) for title, reason in json.loads(_unpack(binary[_REFUSED])).items()}
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, zlib.error):
        return InventoryRecord(None, version=version)
    return InventoryRecord(inventory, data["applied"] == str(inventory.generation), refused, version)


def config_map(record: InventoryRecord, seal: Seal) -> Json:
    """Return the ConfigMap of a record. If record.version is set, the ConfigMap can replace only that version."""
    if record.inventory is None:
        raise ValueError("a record needs an inventory")
    metadata: Json = {"name": NAME, "namespace": NAMESPACE, "labels": {"app.kubernetes.io/managed-by": "nodebake"}}
    if record.version is not None:
        metadata["resourceVersion"] = record.version
    reasons = {
        title: reason if place < _REASONS else "" for place, (title, reason) in enumerate(record.refused.items())
    }
    data = {"generation": str(record.generation), "applied": str(record.generation if record.applied else 0)}
    binary = {_INVENTORY: _pack(record.inventory.document), _REFUSED: _pack(json.dumps(reasons).encode())}
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "data": {**data, "seal": _seal(data, binary, seal)},
        "binaryData": binary,
    }


def get(api: Api, seal: Seal) -> InventoryRecord | None:
    """Return the cluster's record, or None if there is none."""
    try:
        return read(api.call("GET", f"{CONFIG_MAPS}/{NAME}"), seal)
    except ApiError as refused:
        if refused.status == 404:
            return None
        raise


def put(api: Api, record: InventoryRecord, seal: Seal) -> bool:
    """Write a record, replacing record.version. Returns False if another control plane was faster."""
    try:
        if record.version is None:
            api.call("POST", CONFIG_MAPS, config_map(record, seal))
        else:
            api.call("PUT", f"{CONFIG_MAPS}/{NAME}", config_map(record, seal))
    except ApiError as refused:
        if refused.status == 409:
            return False
        raise
    return True


def _seal(data: Mapping[str, str], binary: Mapping[str, str], seal: Seal) -> str:
    return seal(json.dumps([data, binary], sort_keys=True).encode())


def _pack(document: bytes) -> str:
    return base64.b64encode(gzip.compress(document, mtime=0)).decode()


def _unpack(packed: str) -> bytes:
    unpacking = zlib.decompressobj(wbits=31)
    document = unpacking.decompress(base64.b64decode(packed), _LARGEST)
    if not unpacking.eof:
        raise ValueError("it is incomplete or too large")
    return document
