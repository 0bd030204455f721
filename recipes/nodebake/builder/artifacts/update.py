"""Write the update bundle: an archive and its blobs, which protocol/updates/update_round.py describes."""

import io
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import pyrage

from nodebake.builder.artifacts import payload
from nodebake.builder.artifacts.node import Packed
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.credentials import store
from nodebake.builder.credentials.profiles import update_owner
from nodebake.builder.formats import archive, update_directory
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Arch, Cluster, Node
from nodebake.builder.model.history import blob_id
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.progress import Advance
from nodebake.protocol import os_image
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.updates.generation import Lineage
from nodebake.protocol.updates.update_round import MachineEntry, SlotImage, UpdateRound


class Update:
    """One round of an update, to which machines are added one after the other."""

    def __init__(
        self, cluster: Cluster, secrets: store.Secrets, lineage: Lineage, systems: Mapping[Arch, OsImage], base: int = 0
    ) -> None:
        self._systems = systems
        self._cluster = cluster
        self._secrets = secrets
        self._lineage = lineage
        self._base = base
        self._files = io.BytesIO()
        self._machines: dict[str, MachineEntry] = {}
        self._payloads: dict[str, payload.BuiltPayload] = {}

    def add(self, node: Node, files: Packed, built: payload.BuiltPayload) -> None:
        """Add a machine, with its node files encrypted."""
        key = self._secrets.update_keys[update_owner(node)].splitlines()[0]
        encrypted = pyrage.encrypt(files.data, [pyrage.x25519.Identity.from_str(key.decode()).to_public()])
        entry = MachineEntry(
            role=node.role,
            arch=node.arch,
            address=str(node.address),
            node_files=files.sha256,
            packed=len(files.data),
            unpacked=files.unpacked,
            offset=self._files.tell(),
            size=self._files.write(encrypted),
            kernel_args=node.kernel_args,
        )
        self._machines[node.name] = entry
        self._payloads[entry.payload] = built

    def write(
        self,
        target: Path,
        *,
        omitted: Collection[str] = (),
        earlier: Sequence[Update] = (),
        advance: Advance = lambda _: None,
    ) -> None:
        """Write the software into blobs/ beside the target, and then the archive, which has all encrypted secrets.

        Args:
            omitted: blob_id() of the blobs that the cluster has already.
            earlier: The rounds of a key rotation that come before this round, with the same payloads.
            advance: Gets the number of bytes of software that are in place.
        """
        blobs = [Blob.of("node-files.age", self._files.getvalue())]
        rounds = []
        for number, update in enumerate(earlier, 1):
            files = Blob.of(f"round-{number}.age", update._files.getvalue())
            rounds.append(Blob.of(f"round-{number}", update._signed([files], [], {})))
            blobs += [files, rounds[-1]]
        software = {blob.part.digest: blob for built in self._payloads.values() for blob in built.blobs}
        software |= {blob.part.digest: blob for arch in self._systems for blob in self._os_blobs(arch)}
        shared = [blob for digest, blob in software.items() if blob_id(digest) not in omitted]
        blob_files = update_directory.write_blobs(target.parent, shared, self._cluster.max_file_size, advance)
        with atomic_write(target, mode=0o644) as out:
            archive.write(out, self._signed([*blobs, *shared], rounds, blob_files), blobs)

    def _os_blobs(self, arch: Arch) -> list[Blob]:
        files = {name: self._systems[arch].files[name] for name in os_image.SLOT_FILES}
        return [Blob(Part(f"os-{arch}/{name}", file.sha256, file.size), file.path) for name, file in files.items()]

    def _signed(
        self, included: Sequence[Blob], earlier_rounds: Sequence[Blob], blob_files: Mapping[str, Sequence[Part]]
    ) -> bytes:
        update_round = UpdateRound(
            lineage=self._lineage,
            versions=payload.versions(self._cluster),
            keys=self._secrets.keys,
            machines=self._machines,
            payloads={name: built.payload for name, built in self._payloads.items()},
            operating_systems={
                arch: SlotImage(system.version, [blob.part for blob in self._os_blobs(arch)])
                for arch, system in self._systems.items()
            },
            included=[blob.part for blob in included],
            earlier_rounds=[blob.part.digest for blob in earlier_rounds],
            base=self._base,
            cluster=self._secrets.cluster_id,
            served=distribution.served_payloads(self._cluster),
            blob_files=blob_files,
        )
        return store.sign_manifest(self._secrets, update_round.as_manifest())
