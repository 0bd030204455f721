"""Generate the passphrases of ISOs, and encrypt with them so that every build gives the same bytes.

The result is an ordinary file for `age --decrypt` (https://age-encryption.org/v1). Libraries for age take salt, file
key and nonce from the system's random source. This module derives the three from a secret and from the content, as a
synthetic IV does (RFC 5297). Different contents therefore share neither a key nor a nonce.
"""

import base64
import hashlib
import hmac
import secrets

from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

LETTERS = "cbdefghijklnrtuv"  # "modhex": these keys are in the same place on QWERTY, QWERTZ and AZERTY keyboards
_WORK_FACTOR = 10  # of scrypt. It can be low because nobody chooses a passphrase
_CHUNK_BYTES = 64 << 10


def generate() -> bytes:
    """Return a passphrase with 112 random bits: seven groups of four letters."""
    return "-".join("".join(secrets.choice(LETTERS) for _ in range(4)) for _ in range(7)).encode()


def encrypt(content: bytes, passphrase: bytes, seed: bytes) -> bytes:
    """Return an age file.

    Args:
        content: The bytes to encrypt.
        passphrase: A result of generate().
        seed: 32 random bytes that never leave the secret store.
    """
    context = hashlib.sha256(content).digest() + passphrase
    salt, file_key, nonce = (_derive(seed, context, name)[:16] for name in (b"ISO salt", b"ISO key", b"ISO nonce"))
    cipher = ChaCha20Poly1305(_derive(file_key, nonce, b"payload"))
    parts = [_header(file_key, passphrase, salt), nonce]
    for number, start in enumerate(range(0, len(content) or 1, _CHUNK_BYTES)):
        end = start + _CHUNK_BYTES
        is_last = end >= len(content)
        parts.append(cipher.encrypt(number.to_bytes(11, "big") + bytes([is_last]), content[start:end], None))
    return b"".join(parts)


def _header(file_key: bytes, passphrase: bytes, salt: bytes) -> bytes:
    labelled_salt = b"age-encryption.org/v1/scrypt" + salt
    wrapping_key = hashlib.scrypt(passphrase, salt=labelled_salt, n=1 << _WORK_FACTOR, r=8, p=1, dklen=32)
    wrapped_key = ChaCha20Poly1305(wrapping_key).encrypt(bytes(12), file_key, None)
    text = b"age-encryption.org/v1\n-> scrypt %s %d\n%s\n---" % (_base64(salt), _WORK_FACTOR, _base64(wrapped_key))
    return b"%s %s\n" % (text, _base64(hmac.digest(_derive(file_key, b"", b"header"), text, "sha256")))


def _derive(key: bytes, salt: bytes, purpose: bytes) -> bytes:
    return HKDF(SHA256(), 32, salt, purpose).derive(key)


def _base64(data: bytes) -> bytes:
    return base64.b64encode(data).rstrip(b"=")
