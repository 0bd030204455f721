"""Write and check the update bundle. recipes/nodebake/agent/update/bundle.py and manifest.py describe its format."""

from __future__ import annotations

import base64
import hashlib
import io
import tarfile
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO

import pyrage

from nodebake.builder.artifacts import payload, seed
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.credentials import pki, store
from nodebake.builder.credentials.profiles import update_owner
from nodebake.builder.formats import signed_tarball
from nodebake.builder.model.cluster import Arch, Cluster, Node
from nodebake.builder.model.files import Fetched
from nodebake.builder.util import filecopy
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.hashing import hash_range
from nodebake.protocol import os_image, update_round
from nodebake.protocol.generation import Lineage
from nodebake.protocol.untrusted import InvalidArchive

ARCHIVE = "update.tar"  # the only file in the ISO
_LABEL = "nodebake-update"
_END = bytes(2 * tarfile.BLOCKSIZE)
_DAMAGED = "it is an update bundle that is changed or cut off"


class Update:
    """An update, to which machines are added one after the other."""

    def __init__(
        self, cluster: Cluster, secrets: store.Secrets, lineage: Lineage, systems: Mapping[Arch, OsImage], base: int = 0
    ) -> None:
        self._systems = systems
        self._cluster = cluster
        self._secrets = secrets
        self._lineage = lineage
        self._base = base
        self._files = io.BytesIO()
        self._machines: dict[str, update_round.Target] = {}
        self.payloads: dict[str, payload.BuiltPayload] = {}  # by digest

    def add(self, node: Node, tarball: Path, image: payload.BuiltPayload) -> None:
        """Add a machine, with its node files encrypted.

        Raises:
            BakeError: If its tarball was changed.
        """
        block, thin = signed_tarball.without_payload(tarball)
        key = self._secrets.update_keys[update_owner(node)]
        encrypted = pyrage.encrypt(thin, [pyrage.x25519.Identity.from_str(key.decode().strip()).to_public()])
        self.payloads[image.sha256] = image
        self._machines[node.name] = update_round.Target(
            role=node.role,
            arch=node.arch,
            address=str(node.address),
            node_files=block.node.sha256,
            tarball=_digest(thin),
            payload=image.sha256,
            release=image.release,
            offset=self._files.tell(),
            size=self._files.write(encrypted),
            token_digest="" if node.role == "worker" else update_round.report_token_digest(key),
        )

    def write(self, target: Path, *, mtime: int, omitted: Collection[str], earlier: Sequence[Update] = ()) -> None:
        """Write the tar archive. It contains no readable secret.

        Args:
            mtime: Seconds since 1970.
            omitted: Digests of payloads, and versions of operating systems, that the cluster has already.
            earlier: The rounds of a key rotation that come before this update, with the same payloads.
        """
        sign = partial(store.sign, self._secrets)
        tarballs = [update._files.getvalue() for update in (self, *earlier)]
        manifests = [update._manifest().signed(sign) for update in earlier]
        blobs: dict[str, bytes | Path] = {_digest(blob): blob for blob in (*tarballs, *manifests)}
        blobs |= {file.sha256: file.path for file in self._large_files(omitted)}
        last = self._manifest({digest: _size(blob) for digest, blob in blobs.items()}, list(map(_digest, manifests)))
        names = _member_names(last)
        members: dict[str, bytes | Path] = {update_round.MEMBER_NAME: last.signed(sign)}
        members |= {names[digest]: blob for digest, blob in blobs.items()}
        with atomic_write(target, mode=0o644) as out:
            for name, content in members.items():
                size = _size(content)
                out.write(_header(name, size, mtime))
                if isinstance(content, bytes):
                    out.write(content)
                else:
                    with content.open("rb") as source:
                        filecopy.copy_range(source, out, size)
                out.write(bytes(-size % tarfile.BLOCKSIZE))
            out.write(_END)

    def _large_files(self, omitted: Collection[str] = ()) -> list[payload.BuiltPayload | Fetched]:
        """Return the payloads and the files of the operating systems."""
        payloads = [image for digest, image in self.payloads.items() if digest not in omitted]
        systems = [system for system in self._systems.values() if system.version not in omitted]
        return [*payloads, *(system.files[name] for system in systems for name in os_image.SLOT_FILES)]

    def _manifest(self, included: Mapping[str, int] = {}, earlier: Sequence[str] = ()) -> update_round.UpdateRound:
        """Return the manifest.

        Args:
            included: Digest -> bytes of the blobs that follow it in the file.
        """
        return update_round.UpdateRound(
            lineage=self._lineage,
            base=self._base,
            versions=payload.versions(self._cluster),
            keys=self._secrets.keys,
            earlier_rounds=list(earlier),
            tarballs_blob=_digest(self._files.getvalue()),
            sizes={**included, **{file.sha256: file.size for file in self._large_files()}},
            included=list(included),
            machines=self._machines,
            operating_systems={arch: _os_target(system) for arch, system in self._systems.items()},
        )


def write_iso(archive: Path, target: Path, *, mtime: int) -> None:
    """Write the ISO that contains a bundle's tar archive.

    Args:
        mtime: Seconds since 1970.
    """
    seed.write_iso({ARCHIVE: archive}, target, label=_LABEL, mtime=mtime)


def check(archive: Path, key: bytes) -> tuple[update_round.UpdateRound, int]:
    """Check an untrusted tar archive of a bundle, including the headers and the padding, which machines skip.

    Args:
        key: The cluster's public signing key, PEM.

    Returns:
        The manifest, and the time that all members have, in seconds since 1970.

    Raises:
        InvalidArchive: A byte has changed, or another key has signed the manifest.
    """
    with archive.open("rb") as file:
        signed, mtime = _read_manifest(file, key)
        last = update_round.parse(signed)
        names = _member_names(last)
        members = [(update_round.MEMBER_NAME, _digest(signed), len(signed))]
        members += [(names[digest], digest, last.sizes[digest]) for digest in last.included]
        file.seek(0)
        for name, digest, size in members:
            padding = bytes(-size % tarfile.BLOCKSIZE)
            if (
                file.read(tarfile.BLOCKSIZE) != _header(name, size, mtime)
                or hash_range(file, file.tell(), size) != digest
                or file.read(len(padding)) != padding
            ):
                raise InvalidArchive(_DAMAGED)
        if file.read(len(_END) + 1) != _END:
            raise InvalidArchive(_DAMAGED)
    return last, mtime


def _read_manifest(file: IO[bytes], key: bytes) -> tuple[bytes, int]:
    """Return the first member and its time, or raise InvalidArchive unless it is a manifest that this key signed."""
    try:
        header = tarfile.TarInfo.frombuf(file.read(tarfile.BLOCKSIZE), "ascii", "replace")
        if not 0 < header.size <= update_round.MAX_BYTES or not 0 <= header.mtime < 1 << 32:
            raise InvalidArchive(_DAMAGED)
        line, _, text = file.read(header.size).partition(b"\n")
        signature = base64.b64decode(line)
    except (tarfile.HeaderError, ValueError) as error:
        raise InvalidArchive(_DAMAGED) from error
    if not pki.is_valid_signature(key, signature, text):
        raise InvalidArchive("it is an update bundle that was changed, or that belongs to another cluster")
    if not text.startswith(update_round.FORMAT_LINE):
        raise InvalidArchive("it is an update bundle in the format of another version of Nodebake")
    # Many texts decode to the same signature. The caller compares the file with the only one that Nodebake writes.
    return base64.b64encode(signature) + b"\n" + text, int(header.mtime)


def _member_names(last: update_round.UpdateRound) -> dict[str, str]:
    """Return digest -> name in the archive, for the blobs of the last round's manifest."""
    names = {last.tarballs_blob: "node-files.age"}
    for number, digest in enumerate(last.earlier_rounds, 1):
        names[last.included[number]] = f"round-{number}.age"
        names[digest] = f"round-{number}"
    names |= {machine.payload: f"{machine.role}-{machine.arch}.img" for machine in last.machines.values()}
    for arch, system in last.operating_systems.items():
        names |= {digest: f"os-{arch}/{name}" for name, digest in system.files.items()}
    return names


def _header(name: str, size: int, mtime: int) -> bytes:
    header = tarfile.TarInfo(name)
    header.size = size
    header.mtime = mtime
    return header.tobuf(tarfile.GNU_FORMAT)  # always one block, also above 8 GiB


def _size(content: bytes | Path) -> int:
    return len(content) if isinstance(content, bytes) else content.stat().st_size


def _os_target(system: OsImage) -> update_round.OsTarget:
    return update_round.OsTarget(system.version, {name: system.files[name].sha256 for name in os_image.SLOT_FILES})


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
