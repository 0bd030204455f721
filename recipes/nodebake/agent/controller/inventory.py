"""The inventory: the cluster's machines, with everything needed to approve CSRs, create tokens and label Nodes.

The artifact on this machine contains an inventory, and the cluster stores one (inventory_configmap.py).
All control planes use the newest inventory, so that they make the same decisions.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.typed_json import APPLY_AGAIN, Key, Reader
from nodebake.protocol.types import Json
from nodebake.protocol.updates.ancestry import Relation, relation
from nodebake.protocol.updates.generation import Lineage
from nodebake.protocol.updates.target import Build

from ..host import generations
from ..host.system import System
from ..kube.resources import ROLE

STORAGE_LABEL = "node-restriction.kubernetes.io/storage"
_RBAC_FILE = "00-rights.yaml"
_OBJECTS_FILE = "10-cluster.yaml"
_TOKENS_FILE = "90-tokens.yaml"
_FIRST_KINDS = ("Namespace", "CustomResourceDefinition")  # other objects need them


@dataclass(frozen=True, slots=True)
class Kubelet:
    """A machine that may join the cluster, unless it is denied.

    Attributes:
        name: Name of the machine and of its Node.
        role: Its role in the cluster file.
        addresses: Its IP addresses.
        token_id: The public part of its bootstrap token.
        install_by: When the bootstrap token expires.
        labels: All labels that the controller sets on the Node.
        denied: True if the machine must get no certificate.
        taints: Its taints as "key=value:Effect".
        has_disks: True if it has data disks, which can outlive its installation.
    """

    name: str
    role: str
    addresses: frozenset[str]
    token_id: str
    install_by: datetime
    labels: Mapping[str, str]
    denied: bool
    taints: tuple[str, ...]
    has_disks: bool = False


@dataclass(frozen=True, slots=True)
class Inventory:
    """The machines of one build.

    Attributes:
        generation: Number of the build's generation.
        lineage: That generation with its ID and ancestors.
        approval: Which kubelets get client certificates: those in the inventory, or all with a valid token.
        kubelets: Name -> machine.
        by_token: Token ID -> machine.
        document: The unchanged JSON.
    """

    generation: int
    lineage: Lineage
    approval: Literal["inventory", "group"]
    kubelets: Mapping[str, Kubelet]
    by_token: Mapping[str, Kubelet]
    document: bytes = field(repr=False)

    @property
    def digest(self) -> str:
        """Return the SHA-256 of the document, hexadecimal. It identifies the artifact's objects too."""
        return hashlib.sha256(self.document).hexdigest()

    @property
    def build_id(self) -> str:
        """Return a text that the inventories of one build share, also those of the rounds of a key rotation."""
        return self.lineage.generation.digest or str(self.generation)

    def is_of(self, build: Build) -> bool:
        """Return whether this inventory belongs to a build. The rounds of a key rotation share their ID."""
        own = self.lineage.generation
        return own.digest == build.generation.digest if own.digest else own == build.generation

    def replaces(self, other: Inventory) -> bool:
        """Return whether this inventory is a later one of the same line. A fork's number never wins."""
        if self.generation <= other.generation:
            return False
        if relation(self.lineage, other.lineage) in (Relation.SAME, Relation.DESCENDANT):
            return True
        head = generations.record(System()).newest if self.lineage.adopted else None  # it shows a confirmed adoption
        return head is not None and head.includes(self.lineage) and head.includes(other.lineage)


@dataclass(frozen=True, slots=True)
class DesiredState:
    """The content of a control plane's artifact.

    Attributes:
        inventory: The machines.
        objects: Title -> object, in the order of application. The roles that machines need to join come first.
        tokens: Token ID -> Secret.
        digests: Title -> keyed digest of the content, for the operator's objects.
        sequence: ClusterTarget.sequence of the plan that applies the objects.
        authorities: Name of a CA -> its trusted certificates, PEM. Empty until the first key rotation.
        forms: Title -> placement policy with blanks.
    """

    inventory: Inventory
    objects: Mapping[str, Json] = field(repr=False)  # the cluster operator's own objects may contain secrets
    tokens: Mapping[str, Json] = field(repr=False)
    digests: Mapping[str, str]
    sequence: int = 0
    authorities: Mapping[str, str] = field(default_factory=dict, repr=False)
    forms: Mapping[str, Json] = field(default_factory=dict, repr=False)

    @property
    def own_titles(self) -> list[str]:
        """The titles of Nodebake's own objects, including those of add-ons."""
        return [name for name in self.objects if name not in self.digests]

    def marked(self, label: Mapping[str, str]) -> dict[str, Json]:
        """Return title -> object for Nodebake's own objects with a label of protocol/artifacts/parts.py."""
        own = {name: self.objects[name] for name in self.own_titles}
        return {name: item for name, item in own.items() if label.items() <= item["metadata"].get("labels", {}).items()}

    def revision(self, name: str) -> str:
        """Return a text that changes when the object with this title has to be applied again.

        An operator's object changes with its content. Nodebake's own objects also change with each plan, which
        therefore repairs them. Their revision ends with "." and a digest of their content.
        """
        if name in self.digests:
            return self.digests[name]
        digest = hashlib.sha256(json.dumps(self.objects[name]).encode()).hexdigest()
        return f"{self.inventory.generation}-{self.sequence}.{digest[:12]}"


@dataclass(frozen=True, slots=True)
class _ListedKubelet:
    name: str
    role: str
    addresses: frozenset[str]
    token_id: Annotated[str, Key("tokenId")]
    labels: Mapping[str, str]
    storage: str | None
    denied: bool
    taints: tuple[str, ...]
    install_by: Annotated[datetime | None, Key("installBy")] = None  # if it differs from that of the inventory
    has_disks: Annotated[bool, Key("hasDisks")] = False


@dataclass(frozen=True, slots=True)
class _InventoryFile:
    generation: int
    lineage: Lineage
    approval: Literal["inventory", "group"]
    install_by: Annotated[datetime, Key("installBy")]
    kubelets: tuple[_ListedKubelet, ...]


class _ObjectFiles(NamedTuple):
    """The part of an artifact's inventory that names the files in objects/, with their digests."""

    objects: dict[str, str]


INVENTORY_FILE = Reader(_InventoryFile, paths.INVENTORY, APPLY_AGAIN)
_OBJECT_FILES = Reader(_ObjectFiles, paths.INVENTORY, APPLY_AGAIN)


def parse(document: bytes, reader: Reader[_InventoryFile] = INVENTORY_FILE) -> Inventory:
    """Parse an inventory, or raise UnreadableRecord. `reader` says where the inventory is from."""
    content = reader.parse(document)
    if not 0 <= content.generation < 1 << 63:
        raise reader.error("the field generation must be between 0 and 2^63 - 1")
    kubelets = [_kubelet(entry, content.install_by) for entry in content.kubelets]
    return Inventory(
        generation=content.generation,
        lineage=content.lineage,
        approval=content.approval,
        kubelets={kubelet.name: kubelet for kubelet in kubelets},
        by_token={kubelet.token_id: kubelet for kubelet in kubelets},
        document=document,
    )


def _kubelet(entry: _ListedKubelet, install_by: datetime) -> Kubelet:
    labels = {**entry.labels, f"{ROLE}{entry.role}": ""}
    if entry.storage is not None:
        labels[STORAGE_LABEL] = entry.storage
    return Kubelet(
        name=entry.name,
        role=entry.role,
        addresses=entry.addresses,
        token_id=entry.token_id,
        install_by=entry.install_by or install_by,
        labels=labels,
        denied=entry.denied,
        taints=entry.taints,
        has_disks=entry.has_disks,
    )


def read_artifact(folder: Path) -> DesiredState:
    """Return parse_artifact() for a folder, usually /etc/nodebake."""
    return parse_artifact(lambda name: (folder / name).read_bytes())


def parse_artifact(read: Callable[[str], bytes]) -> DesiredState:
    """Parse an artifact. `read` returns the content of a file, whose path is relative to /etc/nodebake.

    The inventory contains the digests of the object files. So objects of an earlier artifact are never applied as part
    of this one.

    Raises:
        OSError: A file cannot be read.
        ValueError: A file is damaged or belongs to another artifact, for example while the files are being replaced.
        LookupError: The inventory or an object lacks a field.
        TypeError: A field has the wrong type.
    """
    document = read("inventory.json")
    lists: dict[str, Json] = {}
    for name, digest in _OBJECT_FILES.parse(document).objects.items():
        data = read(f"objects/{name}")
        if hashlib.sha256(data).hexdigest() != digest:
            raise ValueError(f"objects/{name} and inventory.json come from different builds")
        lists[name] = json.loads(data)
    items = {name: content["items"] for name, content in lists.items()}
    cluster = sorted(items[_OBJECTS_FILE], key=lambda item: item["kind"] not in _FIRST_KINDS)
    return DesiredState(
        inventory=parse(document),
        objects={title(item): item for item in (*items[_RBAC_FILE], *cluster)},  # the last duplicate wins
        tokens={secret["stringData"]["token-id"]: secret for secret in items[_TOKENS_FILE]},
        digests=lists[_OBJECTS_FILE].get("digests", {}),
        authorities=lists[_OBJECTS_FILE].get("authorities", {}),
        forms={title(item): item for item in lists[_OBJECTS_FILE].get("forms", ())},
    )


def title(item: Json) -> str:
    """Return an object's name for messages, such as "Deployment.apps kube-system/coredns"."""
    group = item["apiVersion"].rpartition("/")[0]
    metadata = item["metadata"]
    namespace = f"{metadata['namespace']}/" if metadata.get("namespace") else ""
    kind = f"{item['kind']}.{group}" if group else item["kind"]
    return f"{kind} {namespace}{metadata['name']}"


def file_stamps(folder: Path, *others: Path) -> tuple[tuple[int, int, int], ...]:
    """Return a value that changes whenever a file of the artifact, or one of the other files, is replaced."""
    files = [folder / "inventory.json", *others]
    files += [folder / "objects" / name for name in (_RBAC_FILE, _OBJECTS_FILE, _TOKENS_FILE)]
    stats = [file.stat() for file in files if file.exists()]
    return tuple((stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats)
