"""Write the update bundle. recipes/agent/update/bundle.py and manifest.py describe its format."""

from __future__ import annotations

import hashlib
import io
import tarfile
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

import pyrage

from recipes.agent.protocol import manifest, os_image
from recipes.agent.protocol.generation import Generation
from recipes.artifacts import payload
from recipes.artifacts.operating_system.image import OsImage
from recipes.credentials import store
from recipes.credentials.profiles import update_owner
from recipes.formats import signed_tarball
from recipes.model.cluster import Arch, Cluster, Node
from recipes.model.files import Fetched
from recipes.util import filecopy
from recipes.util.atomic import atomic_write

LABEL = "nodebake-update"


class Update:
    """An update, to which machines are added one after the other."""

    def __init__(
        self, cluster: Cluster, secrets: store.Secrets, generation: Generation, systems: Mapping[Arch, OsImage]
    ) -> None:
        self._systems = systems
        self._cluster = cluster
        self._secrets = secrets
        self._generation = generation
        self._files = io.BytesIO()
        self._machines: dict[str, manifest.Target] = {}
        self.payloads: dict[str, payload.BuiltPayload] = {}  # by digest

    @property
    def tarballs(self) -> list[str]:
        """The digests of the machines' tarballs. Two updates with the same ones have the same effect."""
        return [target.tarball for target in self._machines.values()]

    def add(self, node: Node, tarball: Path, image: payload.BuiltPayload) -> None:
        """Add a machine, with its node files encrypted.

        Raises:
            BakeError: If its tarball was changed.
        """
        block, thin = signed_tarball.without_payload(tarball)
        key = self._secrets.update_keys[update_owner(node)]
        encrypted = pyrage.encrypt(thin, [pyrage.x25519.Identity.from_str(key.decode().strip()).to_public()])
        self.payloads[image.sha256] = image
        self._machines[node.name] = manifest.Target(
            role=node.role,
            arch=node.arch,
            address=str(node.address),
            node_files=block.node.sha256,
            tarball=_digest(thin),
            payload=image.sha256,
            release=image.release,
            offset=self._files.tell(),
            size=self._files.write(encrypted),
            token_digest="" if node.role == "worker" else manifest.report_token_digest(key),
        )

    def write(self, target: Path, *, mtime: int, omitted: Collection[str], earlier: Sequence[Update] = ()) -> None:
        """Write the tar archive. It contains no readable secret.

        Args:
            mtime: Seconds since 1970.
            omitted: Digests of payloads, and versions of operating systems, that the cluster has already.
            earlier: The rounds of a key rotation that come before this update, with the same payloads.
        """
        blobs = {"node-files.age": self._files.getvalue()}
        for number, update in enumerate(earlier, 1):
            blobs[f"round-{number}.age"] = update._files.getvalue()
        manifests = {f"round-{number}": update._signed() for number, update in enumerate(earlier, 1)}
        included = self._large_files(omitted)
        sizes = {_digest(blob): len(blob) for blob in (blobs | manifests).values()}
        sizes |= {image.sha256: image.size for image in included.values()}
        signed = self._signed(sizes, list(map(_digest, manifests.values())))
        members: dict[str, bytes | Path] = {manifest.MEMBER_NAME: signed, **blobs, **manifests}
        members |= {name: image.path for name, image in included.items()}
        with atomic_write(target, mode=0o644) as out:
            for name, content in members.items():
                header = tarfile.TarInfo(name)
                header.mtime = mtime
                header.size = len(content) if isinstance(content, bytes) else content.stat().st_size
                out.write(header.tobuf(tarfile.GNU_FORMAT))  # always one block, also above 8 GiB
                if isinstance(content, bytes):
                    out.write(content)
                else:
                    with content.open("rb") as source:
                        filecopy.copy_range(source, out, header.size)
                out.write(bytes(-header.size % tarfile.BLOCKSIZE))
            out.write(bytes(2 * tarfile.BLOCKSIZE))

    def _large_files(self, omitted: Collection[str] = ()) -> dict[str, payload.BuiltPayload | Fetched]:
        """Return the payloads and the files of the operating systems, by their names in the archive."""
        files: dict[str, payload.BuiltPayload | Fetched] = {
            image.path.name: image for digest, image in self.payloads.items() if digest not in omitted
        }
        for arch, system in self._systems.items():
            if system.version not in omitted:
                files |= {f"os-{arch}/{name}": system.files[name] for name in os_image.SLOT_FILES}
        return files

    def _signed(self, included: Mapping[str, int] = {}, earlier: Sequence[str] = ()) -> bytes:
        """Return the manifest.

        Args:
            included: Digest -> bytes of the blobs that follow it in the file.
        """
        return manifest.Manifest(
            generation=self._generation,
            versions=payload.versions(self._cluster),
            keys=self._secrets.keys,
            earlier_rounds=list(earlier),
            tarballs_blob=_digest(self._files.getvalue()),
            sizes={**included, **{file.sha256: file.size for file in self._large_files().values()}},
            included=list(included),
            machines=self._machines,
            operating_systems={arch: _os_target(system) for arch, system in self._systems.items()},
        ).signed(partial(store.sign, self._secrets))


def _os_target(system: OsImage) -> manifest.OsTarget:
    return manifest.OsTarget(system.version, {name: system.files[name].sha256 for name in os_image.SLOT_FILES})


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
