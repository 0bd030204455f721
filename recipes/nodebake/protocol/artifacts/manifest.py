"""The manifest: a signed list of parts, each with its digest and size. All media have one, in this envelope:

    # nodebake FORMAT KIND
    # needs VERSION             the first Nodebake that reads this format
    # cluster ID
    # NAME VALUE                the fields of this kind
    # size BYTES                these two lines for each part
    SHA256  NAME
    # key BASE64                the signer's public key (DER SubjectPublicKeyInfo)
    # signature BASE64          ECDSA with SHA-256 (DER) of all earlier lines

`sha256sum --check` skips the lines with #, and `openssl dgst` checks the signature. Every later format has to keep the
first two lines and the last two, so that this version can say what the operator needs.
"""

from __future__ import annotations

import base64
import hashlib
import re
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from ..errors import InstallError
from ..exit_codes import ExitCode

FILE_NAME = "manifest"
FORMAT = 1
FORMAT_SINCE = "0.3.0"
UPDATE_FORMAT = 2  # of the kind update, whose software has moved to blobs/
UPDATE_FORMAT_SINCE = "0.4.0"
MAX_BYTES = 16 << 20
COPY_AGAIN = "Copy the file from the build host again. To check a copy there: doit verify FILE"

SignatureCheck = Callable[[bytes, bytes, bytes], bool]  # public key (PEM), signature (DER), data -> is valid

_HEAD = re.compile(rb"# nodebake (\d{1,9}) ([a-z-]+)\n# needs ([!-~]+)\n")
_TAIL = re.compile(rb"\n# key ([A-Za-z0-9+/=]+)\n(# signature ([A-Za-z0-9+/=]+)\n)\Z")
_TAIL_BYTES = 1024
_FIELD = re.compile(r"^# (?!(?:nodebake|needs|size|key|signature) )(\S+) (.*)$", re.MULTILINE)
_PART = re.compile(r"^# size (\d+)\n([0-9a-f]{64})  (.+)$", re.MULTILINE)


class ManifestKind(StrEnum):
    """The purpose of a manifest. It is signed, so that no manifest can stand in for another."""

    MACHINE = "machine"
    SEED = "seed"
    VOLUME = "volume"
    UPDATE = "update"
    HANDOVER = "handover"


class Part(NamedTuple):
    """A blob that a manifest lists.

    Attributes:
        name: Its relative path on media, and its name in messages.
        digest: SHA-256 in hex.
        size: In bytes.
    """

    name: str
    digest: str
    size: int


class Manifest(NamedTuple):
    """The content of a manifest.

    Attributes:
        cluster: The cluster's ID.
        fields: Name -> one line of text. Readers ignore unknown fields.
        parts: In the order in which an archive carries them.
    """

    kind: ManifestKind
    cluster: str
    fields: Mapping[str, str]
    parts: Sequence[Part]

    def part(self, name: str) -> Part:
        """Return the part with this name, or raise KeyError."""
        return {part.name: part for part in self.parts}[name]

    def encode(self) -> bytes:
        """Return the text without key and signature, or raise ValueError if a value has a line break."""
        number, since = _format_of(self.kind)
        lines = [f"# nodebake {number} {self.kind}", f"# needs {since}", f"# cluster {self.cluster}"]
        lines += [f"# {name} {value}" for name, value in self.fields.items()]
        for part in self.parts:
            lines += [f"# size {part.size}", f"{part.digest}  {part.name}"]
        text = "\n".join(lines) + "\n"
        if text.count("\n") != len(lines):
            raise ValueError("a value in a signed manifest has a line break")
        return text.encode()

    def signed(self, public_key: bytes, sign: Callable[[bytes], bytes]) -> bytes:
        """Return the whole envelope, with this key (PEM) and the signature that `sign` returns."""
        text = self.encode() + b"# key " + _on_one_line(public_key) + b"\n"
        return text + b"# signature " + base64.b64encode(sign(text)) + b"\n"


def parse(content: bytes) -> Manifest:
    """Parse a trusted manifest, with or without its signature."""
    text = content.decode()
    fields = dict(_FIELD.findall(text))
    parts = tuple(Part(name, digest, int(size)) for size, digest, name in _PART.findall(text))
    return Manifest(ManifestKind(text.split(maxsplit=4)[3]), fields.pop("cluster"), fields, parts)


def check_with_openssl(public_key: bytes, signature: bytes, data: bytes) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "key").write_bytes(public_key)
        Path(folder, "signature").write_bytes(signature)
        command = ["openssl", "dgst", "-sha256", "-verify", "key", "-signature", "signature"]
        return subprocess.run(command, cwd=folder, input=data, capture_output=True, check=False).returncode == 0


def verify(
    signed: bytes, kind: ManifestKind, public_key: bytes, is_valid: SignatureCheck = check_with_openssl
) -> Manifest:
    """Verify and parse an untrusted manifest.

    Args:
        public_key: The cluster's public signing key, PEM.
        is_valid: The build host passes a library's function. Workers have only the program openssl.

    Raises:
        InstallError: The manifest is damaged, from another cluster, in another format, or of another kind.
    """
    head, tail = _envelope(signed)
    if tail[1] != _on_one_line(public_key):
        remedy = "Use the media that were built with this cluster's secret store"
        reason = f"it is signed with the key of another cluster ({fingerprint_of(claimed_key(signed))})"
        raise _refusal(ExitCode.BAD_SIGNATURE, reason, remedy)
    if not is_valid(public_key, base64.b64decode(tail[3]), signed[: tail.start(2)]):
        raise _refusal(ExitCode.BAD_SIGNATURE, "its signature is not valid", COPY_AGAIN)
    if is_from_0_3(signed):
        remedy = "Build the file again with this version. To update a cluster, run on the build host: doit update"
        reason = "Nodebake 0.3 has built it, and later versions cannot use it"
        raise _refusal(ExitCode.REFUSED_GENERATION, reason, remedy)
    if int(head[1]) != _format_of(head[2].decode())[0]:
        version = head[3].decode()
        raise _refusal(
            ExitCode.UNKNOWN_FORMAT,
            f"it is correctly signed, but has format {int(head[1])}, which needs Nodebake {version}",
            f"Update to Nodebake {version} first, or build the media with the installed version",
        )
    if head[2].decode() != kind:
        reason = f"its kind is {head[2].decode()}, not {kind}"
        raise _refusal(ExitCode.CORRUPT_ARTIFACT, reason, "Use the file that the build host wrote for this purpose")
    return parse(signed)


def is_from_0_3(content: bytes) -> bool:
    """Return whether Nodebake 0.3 or an earlier version has written a manifest. Only those claim to need 0.1.0."""
    head = _HEAD.match(content)
    return head is not None and head[3] == b"0.1.0"


def claimed_key(signed: bytes) -> bytes:
    """Return the key (PEM) that an untrusted manifest names. It reveals damage, but proves no origin.

    Raises:
        InstallError: The manifest is damaged.
    """
    lines = re.findall(rb".{1,64}", _envelope(signed)[1][1])
    return b"\n".join([b"-----BEGIN PUBLIC KEY-----", *lines, b"-----END PUBLIC KEY-----\n"])


def fingerprint_of(public_key: bytes) -> str:
    """Return the SHA-256 (hex) of the DER form of a key in PEM. That of its signing key is a cluster's ID."""
    return hashlib.sha256(base64.b64decode(_on_one_line(public_key))).hexdigest()


def _format_of(kind: str) -> tuple[int, str]:
    return (UPDATE_FORMAT, UPDATE_FORMAT_SINCE) if kind == ManifestKind.UPDATE else (FORMAT, FORMAT_SINCE)


def _envelope(signed: bytes) -> tuple[re.Match[bytes], re.Match[bytes]]:
    head = _HEAD.match(signed)
    tail = _TAIL.search(signed, len(signed) - _TAIL_BYTES)
    if not (head and tail and _is_canonical(tail[1]) and _is_canonical(tail[3])):
        raise _refusal(ExitCode.CORRUPT_ARTIFACT, "it is damaged, or not from Nodebake", COPY_AGAIN)
    return head, tail


def _is_canonical(text: bytes) -> bool:
    """Return whether a text is the usual base64 of its bytes. Other texts decode to the same bytes."""
    try:
        return base64.b64encode(base64.b64decode(text)) == text
    except ValueError:
        return False


def _on_one_line(pem: bytes) -> bytes:
    return b"".join(pem.splitlines()[1:-1])


def _refusal(code: ExitCode, reason: str, remedy: str) -> InstallError:
    return InstallError(code, f"cannot accept the signed manifest: {reason}", remedy)
