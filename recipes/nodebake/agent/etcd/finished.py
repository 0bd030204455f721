"""The cluster's generation, the last finished one and the target, which etcd records outside of Kubernetes' keys.

A control plane reads the records before its API server starts, so they cannot be Kubernetes objects.
All functions raise EtcdError if etcd does not answer, or has no majority.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Iterable
from typing import Any, NamedTuple

from nodebake.protocol.descent import Head
from nodebake.protocol.generation import Generation
from nodebake.protocol.rotation import Keys, RotationStep
from nodebake.protocol.target import ClusterTarget
from nodebake.protocol.versions import Versions

from .client import Etcd, EtcdError, encode

_HEAD = "/nodebake/generation"  # compressed, because the facts of 5,000 machines approach etcd's limit for a value
_FINISHED = "/nodebake/finished"
_TARGET = "/nodebake/target"
_INSTALLED_BY_HAND = "/nodebake/installed-by-hand/"  # followed by the name of a control plane
_TIMEOUT_S = 3.0


class Finished(NamedTuple):
    """A desired state that all control planes of the cluster have had.

    Attributes:
        generation: The generation of the state.
        keys: The state of the shared keys.
        versions: Name of a component or of a fixed setting -> value.
    """

    generation: Generation
    keys: Keys
    versions: Versions

    @classmethod
    def parse(cls, text: str | bytes) -> Finished:
        """Parse the result of json.dumps(). Fields of later versions are ignored."""
        generation, (rotations, kinds, step, *_), versions, *_ = json.loads(text)
        return cls(Generation(*generation), Keys(rotations, kinds, RotationStep(step)), versions)


def read(etcd: Etcd) -> Finished | None:
    """Return the last finished generation, or None in a new cluster."""
    entry = _get(etcd, _FINISHED)
    return Finished.parse(base64.b64decode(entry["value"])) if entry else None


def record(etcd: Etcd, finished: Finished) -> None:
    """Store a finished generation, unless etcd has that number or a higher number."""
    entry = _get(etcd, _FINISHED)
    if entry and Finished.parse(base64.b64decode(entry["value"])).generation.number >= finished.generation.number:
        return
    if not _swap(etcd, _FINISHED, json.dumps(finished).encode(), entry.get("mod_revision", "0")):
        raise EtcdError("cannot record the finished generation in etcd: another machine wrote at the same time")


def record_installation(etcd: Etcd, name: str, installed: Finished, control_planes: Iterable[str]) -> None:
    """Store what a control plane has got without a rollout. The state is finished once all control planes have it.

    Args:
        etcd: A client.
        name: Name of the control plane.
        installed: The state from its ISO, or from `nodebake apply`.
        control_planes: Names of all control planes in that state.
    """
    value = encode(json.dumps(installed.generation))
    if _get(etcd, _INSTALLED_BY_HAND + name).get("value") != value:
        etcd.call("kv/put", {"key": encode(_INSTALLED_BY_HAND + name), "value": value})
    if all(_get(etcd, _INSTALLED_BY_HAND + other).get("value") == value for other in control_planes):
        record(etcd, installed)


def read_head(etcd: Etcd) -> tuple[Head | None, str]:
    """Return the cluster's generation, or None if it is missing or damaged, and the revision for swap_head()."""
    entry = _get(etcd, _HEAD)
    try:
        head = Head.parse(zlib.decompress(base64.b64decode(entry.get("value", ""))))
    except zlib.error:
        head = None
    return head, entry.get("mod_revision", "0")


def swap_head(etcd: Etcd, head: Head, revision: str) -> bool:
    """Store the cluster's generation. Return False if another machine has written since read_head()."""
    return _swap(etcd, _HEAD, zlib.compress(head.to_json().encode()), revision)


def read_target(etcd: Etcd) -> tuple[ClusterTarget | None, str, str]:
    """Return the target or None, the revision for swap_target(), and the ID of the etcd cluster."""
    answer = etcd.call("kv/range", {"key": encode(_TARGET)}, seconds=_TIMEOUT_S)
    [entry] = answer.get("kvs", [{}])
    target = ClusterTarget.parse(base64.b64decode(entry.get("value", "")))
    return target, entry.get("mod_revision", "0"), answer["header"]["cluster_id"]


def swap_target(etcd: Etcd, target: ClusterTarget, revision: str) -> bool:
    """Store the target. Return False if another machine has written since read_target()."""
    return _swap(etcd, _TARGET, target.to_json().encode(), revision)


def _swap(etcd: Etcd, key: str, value: bytes, revision: str) -> bool:
    unchanged = {"key": encode(key), "target": "MOD", "mod_revision": revision}
    put = {"request_put": {"key": encode(key), "value": base64.b64encode(value).decode()}}
    return bool(etcd.call("kv/txn", {"compare": [unchanged], "success": [put]}).get("succeeded"))


def _get(etcd: Etcd, key: str) -> dict[str, Any]:
    """Return an entry, or {}. The read is linearizable, so a member that is cut off cannot give an old answer."""
    entries = etcd.call("kv/range", {"key": encode(key)}, seconds=_TIMEOUT_S).get("kvs", ())
    return dict(entries[0]) if entries else {}
