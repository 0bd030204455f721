"""Read the signatures of a 64-bit EFI binary (Microsoft: "Windows Authenticode Portable Executable Signature Format").

Functions raise ValueError, IndexError or struct.error if the binary is malformed.
"""

from __future__ import annotations

import hashlib
import ssl
import struct
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from .system import run

# Offsets in the PE header
_CHECKSUM = 88
_SIGNATURE_TABLE = 168
# Firmware accepts an expired certificate, and one that is not a root.
_VERIFY = "openssl smime -verify -binary -inform DER -partial_chain -no_check_time -purpose any -no-CApath -no-CAstore"


class Signature(NamedTuple):
    """A signature. All fields are DER.

    Attributes:
        pkcs7: The whole signature.
        content: The signed bytes, which end with the binary's digest.
        certificates: The signer's certificate, and usually those of its CAs.
    """

    pkcs7: bytes
    content: bytes
    certificates: list[bytes]

    def chains_to(self, certificate: bytes) -> bool:
        """Return whether the signature is valid with this trust anchor. Raise OSError if openssl cannot run."""
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "anchor").write_text(ssl.DER_cert_to_PEM_cert(certificate))
            Path(folder, "content").write_bytes(self.content)
            inputs = ["-CAfile", f"{folder}/anchor", "-content", f"{folder}/content"]
            result = run([*_VERIFY.split(), *inputs], data=self.pkcs7)
        if result.error:
            raise OSError(result.error)
        return result.code == 0


def parse(binary: bytes) -> tuple[bytes, list[Signature]]:
    """Return the SHA-256 by which firmware knows a binary, and the signatures of that digest."""
    [header] = struct.unpack_from("<I", binary, 60)
    checksum = header + _CHECKSUM
    pointer = header + _SIGNATURE_TABLE
    start, size = struct.unpack_from("<II", binary, pointer)
    covered = binary[:checksum] + binary[checksum + 4 : pointer] + binary[pointer + 8 : len(binary) - size]
    digest = hashlib.sha256(covered).digest()
    signatures = _signatures(binary[start : start + size])
    return digest, [signature for signature in signatures if signature.content.endswith(digest)]


def signed_part(certificate: bytes) -> bytes:
    """Return the TBSCertificate of RFC 5280."""
    return _children(certificate)[0]


def _signatures(table: bytes) -> Iterator[Signature]:
    while table:
        [length] = struct.unpack_from("<I", table)
        pkcs7 = table[8:length]
        [signed_data] = _children(_children(pkcs7)[1])
        _, _, content_info, certificates, *_ = _children(signed_data)  # RFC 2315, section 9.1
        [content] = _children(_children(content_info)[1])
        yield Signature(pkcs7, content[_value(content)], _children(certificates))
        table = table[length + -length % 8 :]


def _value(der: bytes) -> slice:
    """Return the position of the first DER element's value."""
    if der[1] < 0x80:
        return slice(2, 2 + der[1])
    start = 2 + der[1] - 0x80
    return slice(start, start + int.from_bytes(der[2:start]))


def _children(der: bytes) -> list[bytes]:
    rest = der[_value(der)]
    children = []
    while rest:
        end = _value(rest).stop
        children.append(rest[:end])
        rest = rest[end:]
    return children
