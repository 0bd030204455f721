"""Node tarballs: what a machine needs, and the signature block that lets it verify each part first.

A node tarball is an uncompressed tar archive with these members:

    payload.img          the payload; missing if the machine has thin media
    node-files.tar.gz    the files that only this machine has
    seal                 the signature block: SIGNATURE_SIZE bytes of text, filled up with empty lines:

        Nodebake seal 2
        payload SIZE SHA256 RELEASE
        node SIZE SHA256 UNPACKED
        -----BEGIN PUBLIC KEY-----
        ...
        -----END PUBLIC KEY-----
        signature BASE64

SIZE and SHA256 describe the member, RELEASE names the payload's folder on the machine, and UNPACKED is the size of the
uncompressed node files in bytes. The signature (ECDSA with SHA-256, DER) covers all lines before it.

The signature block has a fixed distance from the end of the file, and its sizes say where the other members begin. So
a machine needs to read no tar header. `tar -xOf FILE seal` prints the signature block.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
import tarfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from recipes.formats import targz
from recipes.util import filecopy
from recipes.util.atomic import atomic_write
from recipes.util.errors import BakeError

PAYLOAD = "payload.img"
NODE = "node-files.tar.gz"
SIGNATURE = "seal"
SIGNATURE_SIZE = 1024  # bytes
# First boot refuses node files that unpack to more than LARGEST_RATIO times their size plus ALWAYS_ALLOWED bytes.
LARGEST_RATIO = 64
ALWAYS_ALLOWED = 16 << 20

_END = bytes(2 * tarfile.BLOCKSIZE)
_LENGTH = tarfile.BLOCKSIZE + SIGNATURE_SIZE + len(_END)
_BLOCK = re.compile(
    rb"(Nodebake seal 2\n"
    rb"payload ([1-9]\d{0,12}) ([0-9a-f]{64}) ([0-9a-f]{16})\n"
    rb"node ([1-9]\d{0,12}) ([0-9a-f]{64}) ([1-9]\d{0,12})\n"
    rb"(-----BEGIN PUBLIC KEY-----\n[A-Za-z0-9+/=\n]+\n-----END PUBLIC KEY-----\n))"
    rb"signature ([A-Za-z0-9+/]+=*)\n+"
)


@dataclass(frozen=True, slots=True)
class Payload:
    """A payload image. size: bytes; sha256: hex, of the file; release: name of its folder below /opt/nodebake."""

    size: int
    sha256: str
    release: str


@dataclass(frozen=True, slots=True)
class NodeFiles:
    """Packed node files. size: bytes of the tar.gz; sha256: hex, of the tar.gz; unpacked: bytes of the tar archive."""

    size: int
    sha256: str
    unpacked: int


@dataclass(frozen=True, slots=True)
class SignatureBlock:
    """The signature block of a tarball. Do not trust its values before the signature of `signed` is verified.

    key: public key (PEM) that the signature block names as the signer's; compare it with the cluster's own
    signed: the lines that the signature covers
    signature: DER
    """

    payload: Payload
    node: NodeFiles
    key: bytes
    signed: bytes
    signature: bytes


@dataclass(frozen=True, slots=True)
class Layout:
    """Where the members of a node tarball begin, in bytes. payload: None if the tarball does not contain it."""

    payload: int | None
    node: int
    mtime: int


def signature_block(payload: Payload, node: NodeFiles, key: bytes, sign: Callable[[bytes], bytes]) -> bytes:
    """Return a signature block. key: public, PEM; sign: returns its signature over the data.

    Raises BakeError if first boot would refuse the node files because they unpack to too much.
    """
    if node.unpacked > node.size * LARGEST_RATIO + ALWAYS_ALLOWED:
        raise BakeError(
            f"cannot sign the node files: {node.size} bytes unpack to {node.unpacked}, which machines refuse",
            remedy="remove large files of repeated bytes from your objects",
        )
    lines = (
        "Nodebake seal 2",
        f"payload {payload.size} {payload.sha256} {payload.release}",
        f"node {node.size} {node.sha256} {node.unpacked}\n",
    )
    signed = "\n".join(lines).encode() + key
    block = signed + b"signature " + base64.b64encode(sign(signed)) + b"\n"
    if len(block) > SIGNATURE_SIZE:
        raise ValueError(f"a signature block has at most {SIGNATURE_SIZE} bytes, not {len(block)}")
    return block.ljust(SIGNATURE_SIZE, b"\n")


def write(block: bytes, node_files: bytes, target: Path, *, mtime: int, payload: Path | None = None) -> None:
    """Write a node tarball. Its mode is 0600, because it contains secrets. Call atomic.sync_pending() to sync it.

    block: from signature_block()
    mtime: modification time of all members, in seconds since 1970
    payload: the payload image, if the tarball shall contain it
    """
    with atomic_write(target, defer_sync=True) as out:
        if payload is not None:
            with payload.open("rb") as source:
                size = os.fstat(source.fileno()).st_size
                out.write(_header(PAYLOAD, size, mtime))
                filecopy.copy_range(source, out, size)
                out.write(_padding(size))
        out.write(_header(NODE, len(node_files), mtime) + node_files + _padding(len(node_files)))
        out.write(_header(SIGNATURE, SIGNATURE_SIZE, mtime) + block + _END)


def read_signature_block(tarball: Path) -> SignatureBlock | None:
    """Return the signature block of a file, not yet checked, or None if the file does not end with one."""
    with tarball.open("rb") as file:
        file.seek(max(file.seek(0, os.SEEK_END) - SIGNATURE_SIZE - len(_END), 0))
        data = file.read()
    match = _BLOCK.fullmatch(data[:SIGNATURE_SIZE])
    if match is None or data[SIGNATURE_SIZE:] != _END:
        return None
    signed, payload_size, payload_sha256, release, size, sha256, unpacked, key, signature = match.groups()
    try:
        der = base64.b64decode(signature)
        base64.b64decode(b"".join(key.splitlines()[1:-1]))
    except ValueError:
        return None
    if base64.b64encode(der) != signature:
        return None
    payload = Payload(int(payload_size), payload_sha256.decode(), release.decode())
    return SignatureBlock(payload, NodeFiles(int(size), sha256.decode(), int(unpacked)), key, signed, der)


def layout(file: IO[bytes], block: SignatureBlock) -> Layout | None:
    """Return where the members begin, or None if any byte outside of their contents is not as write() writes it."""
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    try:
        mtime = int(tarfile.TarInfo.frombuf(file.read(tarfile.BLOCKSIZE), "utf-8", "strict").mtime)
    except tarfile.HeaderError:
        return None
    end = _header(SIGNATURE, SIGNATURE_SIZE, mtime)
    both = [(PAYLOAD, block.payload.size), (NODE, block.node.size)]
    for members in (both, both[1:]):
        starts = []
        at = 0
        intact = True
        for name, length in members:
            starts.append(at + tarfile.BLOCKSIZE)
            intact = intact and _has(file, at, _header(name, length, mtime))
            at += tarfile.BLOCKSIZE + length
            intact = intact and _has(file, at, _padding(length))
            at += len(_padding(length))
        if intact and size == at + _LENGTH and _has(file, at, end):
            return Layout(starts[0] if len(starts) == 2 else None, starts[-1], mtime)
    return None


def without_payload(tarball: Path) -> tuple[SignatureBlock, bytes]:
    """Return the signature block of a tarball that was built here, and the same tarball without a payload.

    Raises BakeError if the tarball is damaged.
    """
    with tarball.open("rb") as file:
        block = read_signature_block(tarball)
        offsets = layout(file, block) if block else None
        if block and offsets:
            file.seek(offsets.node - tarfile.BLOCKSIZE)
            thin = file.read()
            if hashlib.sha256(thin[tarfile.BLOCKSIZE :][: block.node.size]).hexdigest() == block.node.sha256:
                return block, thin
    raise BakeError("cannot read this tarball: it is damaged", where=tarball, remedy="remove it, and run doit again")


def _header(name: str, size: int, mtime: int) -> bytes:
    return targz.header(name, tarfile.REGTYPE, 0o600, mtime=mtime, size=size)


def _padding(size: int) -> bytes:
    return bytes(-size % tarfile.BLOCKSIZE)


def _has(file: IO[bytes], at: int, data: bytes) -> bool:
    file.seek(at)
    return file.read(len(data)) == data
