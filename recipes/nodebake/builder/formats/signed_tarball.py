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

from nodebake.builder.formats import targz
from nodebake.builder.util import filecopy
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.errors import BakeError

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
    """A payload image.

    Attributes:
        size: Bytes of the file.
        sha256: Digest of the file, in hex.
        release: Name of the payload's folder below /opt/nodebake.
    """

    size: int
    sha256: str
    release: str


@dataclass(frozen=True, slots=True)
class NodeFiles:
    """Packed node files.

    Attributes:
        size: Bytes of the tar.gz.
        sha256: Digest of the tar.gz, in hex.
        unpacked: Bytes of the uncompressed tar archive.
    """

    size: int
    sha256: str
    unpacked: int


@dataclass(frozen=True, slots=True)
class SignatureBlock:
    """The signature block of a tarball. Do not trust its values before the signature of `signed` is verified.

    Attributes:
        payload: The payload that the tarball contains or, for thin media, refers to.
        node: The node files in the tarball.
        key: The public key (PEM) that the block names as the signer's. Compare it with the cluster's own key.
        signed: The lines that the signature covers.
        signature: ECDSA with SHA-256, in DER.
    """

    payload: Payload
    node: NodeFiles
    key: bytes
    signed: bytes
    signature: bytes


@dataclass(frozen=True, slots=True)
class Layout:
    """The positions of the members in a node tarball.

    Attributes:
        payload: Offset of the payload in bytes, or None if the tarball does not contain the payload.
        node: Offset of the node files in bytes.
        mtime: Modification time of all members, in seconds since 1970.
    """

    payload: int | None
    node: int
    mtime: int


def signature_block(payload: Payload, node: NodeFiles, key: bytes, sign: Callable[[bytes], bytes]) -> bytes:
    """Return a signature block of SIGNATURE_SIZE bytes.

    Args:
        payload: The machine's payload.
        node: The machine's node files.
        key: The public key of the signer, in PEM.
        sign: Returns the signature of its argument, in DER.

    Raises:
        BakeError: First boot would refuse the node files, because they unpack to too many bytes.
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
    """Write a node tarball. Its mode is 0600, because it contains secrets. It joins atomic.pending_syncs().

    Args:
        block: The result of signature_block().
        node_files: The content of node-files.tar.gz.
        target: The file to write.
        mtime: Modification time of all members, in seconds since 1970.
        payload: The payload image, or None for thin media.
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
    last_header = _header(SIGNATURE, SIGNATURE_SIZE, mtime)
    all_members = [(PAYLOAD, block.payload.size), (NODE, block.node.size)]
    for members in (all_members, all_members[1:]):
        starts = []
        offset = 0
        intact = True
        for name, length in members:
            starts.append(offset + tarfile.BLOCKSIZE)
            intact = intact and _has(file, offset, _header(name, length, mtime))
            offset += tarfile.BLOCKSIZE + length
            intact = intact and _has(file, offset, _padding(length))
            offset += len(_padding(length))
        if intact and size == offset + _LENGTH and _has(file, offset, last_header):
            return Layout(starts[0] if len(starts) == 2 else None, starts[-1], mtime)
    return None


def without_payload(tarball: Path) -> tuple[SignatureBlock, bytes]:
    """Return the signature block of a tarball that was built here, and the same tarball without a payload.

    Raises:
        BakeError: The tarball is damaged.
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


def _has(file: IO[bytes], offset: int, data: bytes) -> bool:
    file.seek(offset)
    return file.read(len(data)) == data
