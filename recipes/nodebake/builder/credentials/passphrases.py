"""Generate the passphrases of ISOs, and encrypt and decrypt with a passphrase.

The result is an ordinary file for `age --decrypt` (https://age-encryption.org/v1). Libraries for age take salt, file
key and nonce from the system's random source. This module derives the three from a secret and from the content, as a
synthetic IV does (RFC 5297). Different contents therefore share neither a key nor a nonce, and every build
gives the same bytes.

pyrage chooses scrypt's work factor, and its limit for that factor, by timing the host. On a busy host, it would protect
a file badly, and refuse a correct passphrase.
"""

import base64
import hashlib
import hmac
import re
import secrets
from contextlib import suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

LETTERS = "cbdefghijklnrtuv"  # "modhex": these keys are in the same place on QWERTY, QWERTZ and AZERTY keyboards
# Work factors of scrypt. The last two are the defaults of age's reference implementation.
_FOR_GENERATED = 10  # it can be low because nobody chooses a passphrase
FOR_CHOSEN = 18
_MAX_WORK_FACTOR = 22  # takes 4 GiB of memory
_CHUNK_BYTES = 64 << 10
_TAG_BYTES = 16
_START = b"age-encryption.org/v1\n-> scrypt "
_HEADER = re.compile(
    rb"(?P<text>%s(?P<salt>[\w+/]{22}) (?P<factor>[1-9]\d?)\n(?P<key>[\w+/]{43})\n---) (?P<mac>[\w+/]{43})\n" % _START
)


def generate() -> bytes:
    """Return a passphrase with 112 random bits: seven groups of four letters."""
    return "-".join("".join(secrets.choice(LETTERS) for _ in range(4)) for _ in range(7)).encode()


def encrypt(content: bytes, passphrase: bytes, seed: bytes, work_factor: int = _FOR_GENERATED) -> bytes:
    """Return an age file.

    Args:
        content: The bytes to encrypt.
        passphrase: A result of generate(), unless the work factor is FOR_CHOSEN.
        seed: 32 random bytes that never leave the secret store.
    """
    context = hashlib.sha256(content).digest() + passphrase
    salt, file_key, nonce = (_derive(seed, context, name)[:16] for name in (b"ISO salt", b"ISO key", b"ISO nonce"))
    cipher = ChaCha20Poly1305(_derive(file_key, nonce, b"payload"))
    parts = [_header(file_key, passphrase, salt, work_factor), nonce]
    for number, start in enumerate(range(0, len(content) or 1, _CHUNK_BYTES)):
        end = start + _CHUNK_BYTES
        is_last = end >= len(content)
        parts.append(cipher.encrypt(number.to_bytes(11, "big") + bytes([is_last]), content[start:end], None))
    return b"".join(parts)


def is_needed_for(data: bytes) -> bool:
    """Return whether an age file is encrypted with a passphrase."""
    return data.startswith(_START)


def decrypt(data: bytes, passphrase: bytes) -> bytes | None:
    """Return the content of an age file, or None if the passphrase is wrong or the file is damaged."""
    header = _HEADER.match(data)
    if header is None or int(header["factor"]) > _MAX_WORK_FACTOR:
        return None
    with suppress(InvalidTag, ValueError):
        salt, wrapped_key = (base64.b64decode(header[name] + b"==") for name in ("salt", "key"))
        file_key = _wrapper(passphrase, salt, int(header["factor"])).decrypt(bytes(12), wrapped_key, None)
        if not hmac.compare_digest(header["mac"], _mac(file_key, header["text"])):
            return None
        nonce_end = header.end() + 16
        cipher = ChaCha20Poly1305(_derive(file_key, data[header.end() : nonce_end], b"payload"))
        parts = []
        for number, start in enumerate(range(nonce_end, len(data), _CHUNK_BYTES + _TAG_BYTES)):
            end = start + _CHUNK_BYTES + _TAG_BYTES
            parts.append(cipher.decrypt(number.to_bytes(11, "big") + bytes([end >= len(data)]), data[start:end], None))
        if parts:
            return b"".join(parts)
    return None


def _header(file_key: bytes, passphrase: bytes, salt: bytes, work_factor: int) -> bytes:
    wrapped_key = _wrapper(passphrase, salt, work_factor).encrypt(bytes(12), file_key, None)
    text = b"%s%s %d\n%s\n---" % (_START, _base64(salt), work_factor, _base64(wrapped_key))
    return b"%s %s\n" % (text, _mac(file_key, text))


def _wrapper(passphrase: bytes, salt: bytes, work_factor: int) -> ChaCha20Poly1305:
    labelled_salt = b"age-encryption.org/v1/scrypt" + salt
    return ChaCha20Poly1305(Scrypt(labelled_salt, length=32, n=1 << work_factor, r=8, p=1).derive(passphrase))


def _mac(file_key: bytes, header: bytes) -> bytes:
    return _base64(hmac.digest(_derive(file_key, b"", b"header"), header, "sha256"))


def _derive(key: bytes, salt: bytes, purpose: bytes) -> bytes:
    return HKDF(SHA256(), 32, salt, purpose).derive(key)


def _base64(data: bytes) -> bytes:
    return base64.b64encode(data).rstrip(b"=")
