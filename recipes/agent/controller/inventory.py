"""The inventory: the cluster's machines, with everything needed to approve CSRs, create tokens and label Nodes.

The artifact on this machine contains an inventory, and the cluster stores one (record.py). All control planes use the
newest inventory, so that they make the same decisions.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Literal

from ..kube.resources import ROLE
from ..protocol.types import Json


@dataclass(frozen=True, slots=True)
class Kubelet:
    """A machine that may join the cluster, unless it is denied."""

    name: str
    role: str
    addresses: frozenset[str]
    token_id: str
    install_by: datetime
    labels: Mapping[str, str]  # all labels that the controller sets on the Node
    denied: bool


@dataclass(frozen=True, slots=True)
class Inventory:
    generation: int
    approval: Literal["inventory", "group"]
    kubelets: Mapping[str, Kubelet]  # by name
    by_token: Mapping[str, Kubelet]  # by token id
    document: bytes = field(repr=False)  # the unchanged JSON


@dataclass(frozen=True, slots=True)
class DesiredState:
    """The artifact that is installed on this machine.

    objects: title -> object, in the order in which they are applied. The roles that machines need to join come first.
    """

    inventory: Inventory
    objects: Mapping[str, Json] = field(repr=False)  # the cluster operator's own objects may contain secrets
    tokens: Mapping[str, Json] = field(repr=False)  # token id -> Secret


def parse(document: bytes) -> Inventory:
    """Parse an inventory. Raises ValueError, KeyError or TypeError if the document is not one."""
    content: dict[str, Any] = json.loads(document)
    approval = content["approval"]
    if approval not in ("inventory", "group"):
        raise ValueError(f"approval is {approval!r}")
    generation = int(content["generation"])
    if not 0 <= generation < 1 << 63:
        raise ValueError("generation is out of range")
    kubelets = [_kubelet({"installBy": content["installBy"], **entry}) for entry in content["kubelets"]]
    return Inventory(
        generation=generation,
        approval="group" if approval == "group" else "inventory",
        kubelets={kubelet.name: kubelet for kubelet in kubelets},
        by_token={kubelet.token_id: kubelet for kubelet in kubelets},
        document=document,
    )


def _kubelet(entry: Json) -> Kubelet:
    install_by = datetime.fromisoformat(entry["installBy"])
    if install_by.tzinfo is None:
        raise ValueError("installBy has no time zone")
    labels = dict(entry["labels"]) | {f"{ROLE}{entry['role']}": ""}
    if entry["storage"] is not None:
        labels[STORAGE] = entry["storage"]
    return Kubelet(
        name=entry["name"],
        role=entry["role"],
        addresses=frozenset(entry["addresses"]),
        token_id=entry["tokenId"],
        install_by=install_by,
        labels=labels,
        denied=bool(entry["denied"]),
    )


STORAGE = "node-restriction.kubernetes.io/storage"


def read_artifact(folder: Path) -> DesiredState:
    """Read the artifact in a folder, usually /etc/nodebake.

    The inventory contains the digests of the object files. So objects of an earlier artifact are never applied as part
    of this one.

    Raises OSError, ValueError, LookupError or TypeError while the files are being replaced.
    """
    document = (folder / "inventory.json").read_bytes()
    listed: dict[str, list[Json]] = {}
    for name, digest in json.loads(document)["objects"].items():
        data = (folder / "objects" / name).read_bytes()
        if hashlib.sha256(data).hexdigest() != digest:
            raise ValueError(f"objects/{name} is of another artifact")
        listed[name] = json.loads(data)["items"]
    # Namespaces and definitions come first, because other objects need them. If an object is listed twice, the last
    # one is applied.
    cluster = sorted(listed["10-cluster.yaml"], key=lambda item: item["kind"] not in _NEEDED)
    return DesiredState(
        inventory=parse(document),
        objects={title(item): item for item in (*listed["00-rights.yaml"], *cluster)},
        tokens={secret["stringData"]["token-id"]: secret for secret in listed["90-tokens.yaml"]},
    )


_NEEDED = ("Namespace", "CustomResourceDefinition")


def title(item: Json) -> str:
    """Return an object's name for messages, such as "Deployment.apps kube-system/coredns"."""
    group = item["apiVersion"].rpartition("/")[0]
    metadata = item["metadata"]
    namespace = f"{metadata['namespace']}/" if metadata.get("namespace") else ""
    return f"{item['kind']}{'.' if group else ''}{group} {namespace}{metadata['name']}"


def signature(folder: Path) -> tuple[tuple[int, int, int], ...]:
    """Return a value that changes whenever a file of the artifact is replaced."""
    names = ("inventory.json", *(f"objects/{name}.yaml" for name in ("00-rights", "10-cluster", "90-tokens")))
    stats = [path.stat() for path in (folder / name for name in names) if path.exists()]
    return tuple((stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats)
