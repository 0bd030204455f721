"""The payload of a role, and the manifest of a machine. That manifest lists these parts, in this order:

    node-files.tar.gz       the machine's certificates and settings: the only secret part, and all that thin media carry
    layers/debian-ID.img    Python and Debian's other programs
    layers/agent-ID.img     the agent and the manual
    layers/NAME-ID.img      further layers
    images/SHA256           the OCI blobs of container images

A layer is a squashfs image, which machines mount at paths.LAYER_MOUNTS/ID. The ID follows from its files and format.
The files below `files/` in a layer are copied to the machine. All others are linked from paths.CURRENT_PAYLOAD.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from .. import paths
from .manifest import Manifest, ManifestKind, Part

NODE_FILES = "node-files.tar.gz"
VOLUME_ARCHIVE = "payloads.tar"  # on payloads.iso, and beside the thin tarball of an ISO with a passphrase
LAYERS = "layers/"
IMAGES = "images/"
# Machines refuse node files that unpack to more than LARGEST_RATIO times their size plus ALWAYS_ALLOWED bytes.
LARGEST_RATIO = 64
ALWAYS_ALLOWED = 16 << 20


class Payload(NamedTuple):
    """The parts that all machines of one role and architecture share.

    Attributes:
        parts: Layers, and then blobs of images.
        entry: The command that starts this payload's agent, as words without quotes. It needs the first two layers.
    """

    parts: Sequence[Part]
    entry: str

    @classmethod
    def of(cls, machine: Manifest) -> Payload:
        """Return the payload in a machine's manifest."""
        return cls(machine.parts[1:], machine.fields["entry"])

    @property
    def layers(self) -> list[Part]:
        """The parts that machines mount."""
        return [part for part in self.parts if part.name.startswith(LAYERS)]

    @property
    def release(self) -> str:
        """A name of 16 hexadecimal digits, which changes with each part."""
        return hashlib.sha256("".join(part.digest for part in self.parts).encode()).hexdigest()[:16]

    def manifest(self, cluster: str, node_files: Part, unpacked: int) -> Manifest:
        """Return the manifest of a machine whose node files are a tar archive of `unpacked` bytes."""
        fields = {"entry": self.entry, "unpacked": str(unpacked)}
        return Manifest(ManifestKind.MACHINE, cluster, fields, (node_files, *self.parts))


def mount_point(layer: Part) -> str:
    """Return the folder of a layer on the machines."""
    return f"{paths.LAYER_MOUNTS}/{layer.name.removesuffix('.img').rpartition('-')[2]}"
