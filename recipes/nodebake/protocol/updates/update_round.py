"""One round of an update: the signed list of what each machine must run.

A round is a manifest of the kind update, with JSON in the field `round`. Its parts are what the bundle carries.
The bundle's archive has only the encrypted node files and the earlier rounds. The software is in the directory blobs/
beside the archive, which the bundles of other clusters may share.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from .. import os_image
from ..artifacts import manifest
from ..artifacts.manifest import Manifest, ManifestKind, Part
from ..artifacts.payload import NODE_FILES, Payload
from ..typed_json import Reader
from .generation import Generation, Lineage
from .rotation import Keys

BLOBS = "blobs"


class MachineEntry(NamedTuple):
    """One machine in a round. Digests are SHA-256 in hex, and sizes are bytes.

    Attributes:
        address: The machine's IP address.
        node_files: Digest of the packed node files.
        packed: Size of the packed node files.
        unpacked: Size of their tar archive.
        offset: Start of the encrypted node files in UpdateRound.node_files.
        size: Size of the encrypted node files.
        kernel_args: The operator's kernel arguments, separated by spaces.
    """

    role: str
    arch: str = ""
    address: str = ""
    node_files: str = ""
    packed: int = 0
    unpacked: int = 0
    offset: int = 0
    size: int = 0
    kernel_args: str = ""

    @property
    def payload(self) -> str:
        """The machine's key in UpdateRound.payloads."""
        return f"{self.role}-{self.arch}"


class SlotImage(NamedTuple):
    """The operating system that the machines of one architecture must run, unless they have their own Linux.

    Attributes:
        version: The content of os_image.VERSION_FILE.
        parts: One for each of os_image.SLOT_FILES, named os-ARCH/FILE.
    """

    version: str
    parts: Sequence[Part]


class SlotContent(NamedTuple):
    """The contents of the slot that one machine must run."""

    image: SlotImage
    kernel_args: str

    @property
    def version(self) -> str:
        return os_image.slot_version(self.image.version, self.kernel_args)

    @property
    def files(self) -> dict[str, str]:
        """Name in a slot -> SHA-256 in hex. The arguments come first, so that no image is written without them."""
        arguments = {os_image.ARGUMENTS: hashlib.sha256(os_image.arguments_file(self.kernel_args)).hexdigest()}
        return arguments | {part.name.rpartition("/")[2]: part.digest for part in self.image.parts}


@dataclass(frozen=True)
class UpdateRound:
    """One round of an update.

    Attributes:
        lineage: The generation of the desired state in this round, with its ancestors.
        versions: Name of a component or of a fixed setting -> value. See versions.py.
        keys: State of the shared keys in the node files.
        machines: By name.
        payloads: By MachineEntry.payload.
        operating_systems: By architecture. Empty if the cluster has no image.
        included: The parts in the bundle's archive or in blobs/. The cluster has the other ones already.
        earlier_rounds: Digests of the included manifests of earlier rounds. Only the last round has them.
        base: Number of the generation from which on the bundle works.
        cluster: The cluster's ID.
        served: The payloads that machines with thin media download from the control planes.
        blob_files: Digest of an included part in blobs/ -> its file or its pieces in order, each named blobs/DIGEST.
    """

    lineage: Lineage
    versions: Mapping[str, str]
    keys: Keys
    machines: Mapping[str, MachineEntry]
    payloads: Mapping[str, Payload] = field(default_factory=dict)
    operating_systems: Mapping[str, SlotImage] = field(default_factory=dict)
    included: Sequence[Part] = ()
    earlier_rounds: Sequence[str] = ()
    base: int = 0
    cluster: str = ""
    served: Sequence[str] = ()
    blob_files: Mapping[str, Sequence[Part]] = field(default_factory=dict)

    @classmethod
    def of(cls, verified: Manifest) -> UpdateRound:
        """Return the round in a manifest, or raise UnreadableRecord."""
        return replace(ROUND.parse(verified.fields["round"]), included=verified.parts, cluster=verified.cluster)

    def as_manifest(self) -> Manifest:
        """Return the manifest to sign."""
        document = vars(self) | {"lineage": self.lineage.document()}
        del document["cluster"], document["included"]
        return Manifest(ManifestKind.UPDATE, self.cluster, {"round": json.dumps(document)}, self.included)

    def manifest_of(self, name: str) -> Manifest:
        """Return the manifest of a machine, as its node tarball has it."""
        machine = self.machines[name]
        node_files = Part(NODE_FILES, machine.node_files, machine.packed)
        return self.payloads[machine.payload].manifest(self.cluster, node_files, machine.unpacked)

    @property
    def roles(self) -> dict[str, str]:
        """Name of a machine -> its role."""
        return {name: machine.role for name, machine in self.machines.items()}

    @property
    def node_files(self) -> Part:
        """The encrypted node files of all machines."""
        return self.included[0]

    @property
    def digests(self) -> set[str]:
        """The digests of all parts, including those that the bundle leaves out."""
        groups = [self.included, *(payload.parts for payload in self.payloads.values())]
        groups += [system.parts for system in self.operating_systems.values()]
        return {part.digest for parts in groups for part in parts}

    @property
    def generation(self) -> Generation:
        """The generation of the desired state in this round."""
        return self.lineage.generation

    @property
    def incomplete_remedy(self) -> str:
        """The remedy if the cluster lacks something that the bundle leaves out."""
        return (
            f"The bundle works only from generation {self.base} on."
            " Build it again with this site's receipt, or build a full bundle: doit update include=all"
        )

    def new_os(self, name: str, running_version: str) -> SlotContent | None:
        """Return the operating system that a machine lacks, if any. A machine with its own Linux has the version ""."""
        image = self.operating_systems.get(self.machines[name].arch)
        content = SlotContent(image, self.machines[name].kernel_args) if image else None
        return content if content and running_version not in ("", content.version) else None


ROUND = Reader(
    UpdateRound,
    "the signed manifest of the update bundle",
    "Build the bundle with the cluster's release of Nodebake, or with the next release",
    required=("payloads", "operating_systems", "earlier_rounds", "base", "served", "blob_files"),
)


def title(generation: int) -> str:
    """Return the name of an update for operators, such as "update to generation 7"."""
    return f"update to generation {generation}"


def parse(content: bytes) -> UpdateRound:
    """Parse a trusted manifest."""
    return UpdateRound.of(manifest.parse(content))
