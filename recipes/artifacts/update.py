"""Write the update file. recipes/agent/update/carried.py and manifest.py describe its format."""

from __future__ import annotations

import hashlib
import io
import tarfile
from collections.abc import Collection
from functools import partial
from pathlib import Path

import pyrage

from recipes.agent.update import carried, manifest
from recipes.artifacts import payload
from recipes.credentials import store
from recipes.credentials.profiles import update_owner
from recipes.formats import seal
from recipes.model.cluster import Cluster, Node
from recipes.render.objects import encryption_key_name
from recipes.util import filecopy
from recipes.util.atomic import atomic_write

LABEL = "nodebake-update"


class Update:
    """An update, to which machines are added one after the other."""

    def __init__(self, cluster: Cluster, secrets: store.Secrets) -> None:
        self._cluster, self._secrets, self._files = cluster, secrets, io.BytesIO()
        self._machines: dict[str, manifest.Target] = {}
        self.payloads: dict[str, payload.BuiltPayload] = {}  # by digest

    @property
    def tarballs(self) -> list[str]:
        """The digests of the machines' tarballs. Two updates with the same ones have the same effect."""
        return [target.tarball for target in self._machines.values()]

    def add(self, node: Node, tarball: Path, image: payload.BuiltPayload) -> None:
        """Add a machine, with its node files encrypted. Raises BakeError if its tarball was changed."""
        sealed, thin = seal.without_payload(tarball)
        key = self._secrets.update_keys[update_owner(node)]
        encrypted = pyrage.encrypt(thin, [pyrage.x25519.Identity.from_str(key.decode().strip()).to_public()])
        self.payloads[image.sha256] = image
        self._machines[node.name] = manifest.Target(
            role=node.role,
            arch=node.arch,
            address=str(node.address),
            node_files=sealed.node.sha256,
            tarball=_digest(thin),
            payload=image.sha256,
            release=image.release,
            offset=self._files.tell(),
            size=self._files.write(encrypted),
            token_digest="" if node.role == "worker" else _digest(manifest.token(key).encode()),
        )

    def write(self, target: Path, *, serial: int, generation: int, without: Collection[str]) -> None:
        """Write the tar archive. It contains no readable secret.

        without: digests of payloads that the cluster has already
        """
        files = self._files.getvalue()
        included = [image for digest, image in self.payloads.items() if digest not in without]
        signed = manifest.Manifest(
            serial=serial,
            generation=generation,
            versions=payload.versions(self._cluster),
            encryption_keys=list(map(encryption_key_name, self._cluster.encryption_keys)),
            files=_digest(files),
            sizes={_digest(files): len(files), **{digest: image.size for digest, image in self.payloads.items()}},
            included=[_digest(files), *(image.sha256 for image in included)],
            machines=self._machines,
        ).signed(partial(store.sign, self._secrets))
        members: dict[str, bytes | Path] = {carried.MANIFEST: signed, "node-files.age": files}
        members |= {image.path.name: image.path for image in included}
        with atomic_write(target, mode=0o644) as out:
            for name, content in members.items():
                header = tarfile.TarInfo(name)
                header.mtime, header.size = (
                    serial,
                    len(content) if isinstance(content, bytes) else content.stat().st_size,
                )
                out.write(header.tobuf(tarfile.GNU_FORMAT))  # always one block, also above 8 GiB
                if isinstance(content, bytes):
                    out.write(content)
                else:
                    with content.open("rb") as source:
                        filecopy.copy_range(source, out, header.size)
                out.write(bytes(-header.size % tarfile.BLOCKSIZE))
            out.write(bytes(2 * tarfile.BLOCKSIZE))


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
