"""Read the operator's certificates and keys, as PEM, DER, PKCS #7, or PKCS #12 without a password.

Programs get only the PEM that `cryptography` writes, because each program tolerates different flaws in PEM.
"""

import re
import shlex
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes, PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7, pkcs12

from nodebake.builder.util import go_certificates, text_files
from nodebake.builder.util.errors import BakeError, Location, os_errors

_MAX_BYTES: Final = 4 * text_files.MIB
_INVALID: Final = (ValueError, UnsupportedAlgorithm, x509.InvalidVersion)
_BEGIN: Final = re.compile(r"-----BEGIN ([A-Z0-9 #]+)-----")
_END: Final = re.compile(r"-----END ([A-Z0-9 #]+)-----")
_CERTIFICATE_LABELS: Final = ("CERTIFICATE", "X509 CERTIFICATE", "PKCS7", "PKCS #7 SIGNED DATA", "CMS")
_PRIVATE_KEY: Final = re.compile(rb"PRIVATE KEY( BLOCK)?-----|SSH2 ENCRYPTED PRIVATE KEY|PuTTY-User-Key-File-\d")
_DER_SEQUENCE: Final = b"\x30"
_JAVA_KEYSTORES: Final = (b"\xfe\xed\xfe\xed", b"\xce\xce\xce\xce")  # JKS and JCEKS
_COPY_AGAIN: Final = "Copy it again, with the whole BEGIN and END lines."

# The library warns of serial numbers that are zero, as in several public roots, and of the BER in Windows' files.
warnings.filterwarnings("ignore", module=rf"{__name__}|{go_certificates.__name__}")


class _Block(NamedTuple):
    """One object in PEM text. `body` has the lines between BEGIN and END."""

    where: Location
    label: str
    body: str

    def pem(self, label: str = "") -> bytes:
        return f"-----BEGIN {label or self.label}-----\n{self.body}\n-----END {label or self.label}-----\n".encode()


def certificates(file: Path, *, for_go: bool = True) -> list[x509.Certificate]:
    """Return the certificates in a file, at least one. Keys and text around the certificates are left out.

    Args:
        for_go: Whether to refuse certificates that containerd and Kubernetes cannot load.

    Raises:
        BakeError: The file has no certificate, or one that is damaged or refused.
    """
    data = _read(file)
    loaded = _first(data, lambda der: [x509.load_der_x509_certificate(der)], pkcs7.load_der_pkcs7_certificates)
    if not loaded and (archive := _pkcs12(data, file, "-nokeys")):
        loaded = [item.certificate for item in (archive.cert, *archive.additional_certs) if item]
    if loaded:
        return _checked(loaded, Location(file)) if for_go else loaded
    if data.startswith(_JAVA_KEYSTORES):
        remedy = f"Convert it: keytool -list -rfc -keystore {_name(file)} > converted.pem"
        raise BakeError("cannot read a certificate: the file is a Java keystore", where=Location(file), remedy=remedy)
    _refuse_illegal_name(data, x509.load_der_x509_certificate, Location(file))
    return certificates_in(_text(data, file, "a certificate"), file, for_go=for_go)


def certificates_in(text: str, file: Path, *, for_go: bool = True) -> list[x509.Certificate]:
    """Return the certificates in PEM text from a file, like certificates()."""
    blocks = list(_blocks(text, file))
    result = []
    for block in blocks:
        if block.label == "TRUSTED CERTIFICATE":
            problem = "cannot read a certificate with OpenSSL's trust settings: other programs cannot obey them"
            command = f"openssl storeutl -certs -out converted.pem {_name(file)}"
            remedy = f"To trust each CA in the file for all purposes, even a rejected one, run: {command}"
            raise BakeError(problem, where=block.where, remedy=remedy)
        if block.label not in _CERTIFICATE_LABELS:
            continue
        # Windows' certificate service labels PKCS #7 as CERTIFICATE.
        loaded = _first(block.pem("CERTIFICATE"), x509.load_pem_x509_certificates)
        loaded = loaded or _first(block.pem("PKCS7"), pkcs7.load_pem_pkcs7_certificates)
        if not loaded:
            _refuse_illegal_name(block.pem("CERTIFICATE"), x509.load_pem_x509_certificate, block.where)
            raise BakeError("cannot read a certificate: it is damaged", where=block.where, remedy=_COPY_AGAIN)
        result += _checked(loaded, block.where) if for_go else loaded
    if not result:
        raise _missing("a certificate", blocks, file, "Specify a certificate file in PEM, DER or PKCS #7 format.")
    return result


def as_pem(items: Iterable[x509.Certificate]) -> bytes:
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in items)


def private_key(file: Path) -> PrivateKeyTypes:
    """Return the private key in a file, or raise BakeError."""
    data = _read(file)
    try:
        if key := _first(data, lambda der: serialization.load_der_private_key(der, None)):
            return key
        if (archive := _pkcs12(data, file, "-nodes")) and archive.key:
            return archive.key
        load = partial(serialization.load_pem_private_key, password=None)
        return _pem_key(data, file, "private key", load, "Specify the key of the certificate, in PEM or DER format.")
    except TypeError:
        problem = "cannot read a private key: it has a passphrase"
        remedy = f"Remove the passphrase: openssl pkey -in {_name(file)} -out plain.key"
        raise BakeError(problem, where=Location(file), remedy=remedy) from None


def public_key(file: Path, remedy: str) -> PublicKeyTypes:
    """Return the public key in a file, or raise BakeError with this remedy."""
    data = _read(file)
    key = _first(data, serialization.load_der_public_key)
    return key or _pem_key(data, file, "public key", serialization.load_pem_public_key, remedy)


def has_private_key(data: bytes) -> bool:
    """Return whether any file has a private key of OpenSSL, OpenSSH, PuTTY or OpenPGP."""
    if _PRIVATE_KEY.search(data.replace(b"\0", b"")):  # also in UTF-16
        return True
    try:
        return _first(data, lambda der: serialization.load_der_private_key(der, None)) is not None
    except TypeError:  # the key has a passphrase
        return True


def _read(file: Path) -> bytes:
    with os_errors("cannot read the file", where=file, remedy="Correct the path."), file.open("rb") as stream:
        data = stream.read(_MAX_BYTES + 1)
    if len(data) > _MAX_BYTES:
        problem = f"cannot read certificates or keys: the file is larger than {_MAX_BYTES // text_files.MIB} MiB"
        raise BakeError(problem, where=Location(file), remedy="Check that this is the right file.")
    return data


def _first[T](data: bytes, *loaders: Callable[[bytes], T]) -> T | None:
    """Return the result of the first loader that accepts the data, or None."""
    for load in loaders:
        with suppress(*_INVALID):
            return load(data)
    return None


def _refuse_illegal_name(data: bytes, load: Callable[[bytes], object], where: Location) -> None:
    """Name a flaw of some old CAs. Go and OpenSSL tolerate it, so nobody would believe that the file is damaged."""
    try:
        load(data)
    except _INVALID as error:
        if "PrintableString" in str(error):
            problem = "cannot read a certificate: a name has a character, such as * or &, that PrintableString forbids"
            remedy = "Have the certificate issued again with UTF8String in its names, or remove it."
            raise BakeError(problem, where=where, remedy=remedy) from None


def _pkcs12(data: bytes, file: Path, option: str) -> pkcs12.PKCS12KeyAndCertificates | None:
    """Return the content of a .pfx or .p12 file, or None for any other file."""
    try:
        return pkcs12.load_pkcs12(data, None)
    except _INVALID as error:
        if "password" not in str(error):
            return None
    remedy = f"Convert it: openssl pkcs12 -legacy -in {_name(file)} {option} -out converted.pem"
    raise BakeError("cannot read this PKCS #12 file: it has a password", where=Location(file), remedy=remedy)


def _text(data: bytes, file: Path, wanted: str) -> str:
    if b"-----BEGIN" in data:  # which rules out UTF-16
        if b"\0" in data:  # decoding it as UTF-16 would hide the other parts
            problem = f"cannot read {wanted}: the file joins PEM text with UTF-16 or binary data"
            remedy = "Save each part as PEM in UTF-8, and join the parts again."
            line = data.partition(b"\0")[0].count(b"\n") + 1
            raise BakeError(problem, where=Location(file, line), remedy=remedy)
        data = data.decode(errors="replace").encode()  # OpenSSL writes the names between the objects in Latin-1
    try:
        return text_files.decode(data, file, wanted)
    except BakeError:
        if not data.startswith(_DER_SEQUENCE):
            raise
    problem = f"cannot read {wanted}: this binary file is damaged, or contains something else"
    raise BakeError(problem, where=Location(file), remedy=f"Export {wanted} again, in PEM (Base64) format.")


def _blocks(text: str, file: Path) -> Iterator[_Block]:
    """Split PEM text into its objects. The library would skip an incomplete object, and knows no line numbers."""
    position = 0
    while True:
        begin = _BEGIN.search(text, position)
        end = _END.search(text, position)
        if not (first := min(filter(None, (begin, end)), key=re.Match.start, default=None)):
            return
        where = Location(file, text.count("\n", 0, first.start()) + 1)
        if not begin or not end or first is end or _BEGIN.search(text, begin.end(), end.start()):
            problem = f"cannot read this {first[1].lower()}: its {'BEGIN' if first is end else 'END'} line is missing"
            raise BakeError(problem, where=where, remedy=_COPY_AGAIN)
        lines = (line.strip() for line in text[begin.end() : end.start()].split("\n"))
        yield _Block(where, begin[1], "\n".join(filter(None, lines)))
        position = end.end()


def _pem_key[T](data: bytes, file: Path, kind: str, load: Callable[[bytes], T], remedy: str) -> T:
    blocks = list(_blocks(_text(data, file, f"a {kind}"), file))
    keys = [block for block in blocks if block.label.endswith(kind.upper())]
    if not keys:
        raise _missing(f"a {kind}", blocks, file, remedy)
    if len(keys) > 1:
        raise BakeError(f"cannot choose a {kind}: the file has several", where=keys[1].where, remedy="Keep only one.")
    if keys[0].body.startswith("Proc-Type:"):  # the header of a key with a passphrase (RFC 1421)
        raise TypeError
    if (key := _first(keys[0].pem(), load)) is None:
        problem = f"cannot read a {kind}: it is damaged, or its type is not supported"
        raise BakeError(problem, where=keys[0].where, remedy=remedy)
    return key


def _checked(loaded: list[x509.Certificate], where: Location) -> list[x509.Certificate]:
    for certificate in loaded:
        title = "a certificate"
        with suppress(ValueError, TypeError):
            title = f"the certificate {certificate.subject.rfc4514_string()!r}"
        try:
            reason = go_certificates.objection(certificate)
            problem = reason and f"containerd and Kubernetes cannot load {title}: {reason}"
        except ValueError as error:
            problem = f"cannot use {title}: a part of it is malformed ({error})"
        if problem:
            raise BakeError(problem, where=where, remedy="Have the certificate issued again, or remove it.")
    return loaded


def _missing(wanted: str, blocks: list[_Block], file: Path, remedy: str) -> BakeError:
    labels = ", ".join(dict.fromkeys(block.label for block in blocks))
    reason = f"there is only {labels}" if labels else "no line begins with -----BEGIN"
    return BakeError(f"cannot read {wanted}: {reason}", where=Location(file), remedy=remedy)


def _name(file: Path) -> str:
    return shlex.quote(str(file))
