"""Predict whether Secure Boot lets this machine start a boot loader (UEFI 2.10, chapter 32)."""

from __future__ import annotations

import hashlib
import re
import struct
from collections.abc import Iterator
from uuid import UUID

from nodebake.protocol import paths

from . import authenticode
from .system import System

_SECURE_BOOT = "SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c"
_DB = "db-d719b2cb-3d3a-4596-a3bc-dad00e67656f"
_DBX = "dbx-d719b2cb-3d3a-4596-a3bc-dad00e67656f"
_SBAT_LEVEL = "SbatLevelRT-605dab50-e046-4300-abb6-3dd810dd8b23"
_X509 = UUID("a5c059a1-94e4-4aa7-87b5-ab155c2bf072").bytes_le
_LIST_HEADER = struct.Struct("<16sIII")  # type, and the sizes of the list, of a further header, and of each entry
_OWNER_BYTES = 16  # at the start of each entry
_SBAT_LINE = re.compile(rb"^([\w.-]+),(\d+)", re.MULTILINE)


def refusal(system: System, loader: bytes, *, is_shim: bool, installed: bytes) -> str:
    """Return why the machine may refuse a loader, or "". Only shim needs the firmware's trust: shim verifies GRUB.

    Secure Boot may be off only for a while. So the check also applies if the firmware trusts the installed loader.
    """
    try:
        if not any(system.path(paths.EFI_VARIABLES).iterdir()):
            return "the firmware's variables are not available"
        if not any(_variable(system, _SECURE_BOOT)) and not _is_trusted(system, installed):
            return ""
        if _is_outdated(loader, _variable(system, _SBAT_LEVEL)):
            return "a newer shim has revoked its version (SBAT)"
        return _signature_refusal(system, loader, is_shim=is_shim)
    except (OSError, ValueError, IndexError, struct.error) as error:
        return f"the check failed: {error}"


def _is_trusted(system: System, loader: bytes) -> bool:
    return loader.startswith(b"MZ") and not _signature_refusal(system, loader, is_shim=True)


def _signature_refusal(system: System, loader: bytes, *, is_shim: bool) -> str:
    digest, signatures = authenticode.parse(loader)

    def matches(kind: bytes, entry: bytes) -> bool:
        return any(signature.chains_to(entry) for signature in signatures) if kind == _X509 else entry == digest

    trusted = [(kind, entry) for kind, entry in _entries(_variable(system, _DB)) if matches(kind, entry)]
    certificates = [entry for kind, entry in trusted if kind == _X509]
    certificates += [certificate for signature in signatures for certificate in signature.certificates]
    # dbx can also name a certificate by its digest, which the time of the revocation follows.
    certificate_digests = tuple(
        hashlib.new(algorithm, authenticode.signed_part(certificate)).digest()
        for certificate in certificates
        for algorithm in ("sha256", "sha384", "sha512")
    )
    for kind, entry in _entries(_variable(system, _DBX)):
        if matches(kind, entry) or entry.startswith(certificate_digests):
            return "the firmware's dbx revokes the file or its signer"
    return "the firmware's db does not trust its signer" if is_shim and not trusted else ""


def _is_outdated(loader: bytes, level: bytes) -> bool:
    """Compare a loader's generations with the lowest that shim still starts (SBAT.md of rhboot/shim)."""
    lowest = dict(_SBAT_LINE.findall(level))
    section = b"".join(re.findall(rb"sbat,1,SBAT Version,[^\0]*", loader))
    return any(int(generation) < int(lowest.get(name, 0)) for name, generation in _SBAT_LINE.findall(section))


def _variable(system: System, name: str) -> bytes:
    """Return a variable's value without its attributes. A missing variable is empty."""
    try:
        return system.path(f"{paths.EFI_VARIABLES}/{name}").read_bytes()[4:]
    except FileNotFoundError:
        return b""


def _entries(database: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the type and the data of each entry in a series of EFI_SIGNATURE_LIST."""
    while database:
        kind, size, header_size, entry_size = _LIST_HEADER.unpack_from(database)
        if not _LIST_HEADER.size <= size <= len(database):
            raise ValueError("the firmware's db or dbx is malformed")
        for start in range(_LIST_HEADER.size + header_size, size, entry_size):
            yield kind, database[start + _OWNER_BYTES : start + entry_size]
        database = database[size:]
