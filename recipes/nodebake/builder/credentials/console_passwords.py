"""Generate the passwords with which root logs in at a machine's console, and hash them reproducibly.

A password has 96 random bits, so its hash needs no work factor, and hashing costs a large cluster no time.
"""

import base64
import hashlib
import hmac
import secrets
import string

from nodebake.builder.credentials.passphrases import LETTERS

_RANDOM_BYTES = 12
_HEX_TO_LETTERS = str.maketrans("0123456789abcdef", LETTERS)  # no separators: keyboard layouts move those keys too
_CRYPT_DIGITS = f"./{string.digits}{string.ascii_uppercase}{string.ascii_lowercase}"
_LOG_N = 4  # scrypt's cost
_BLOCK_SIZE = 8


def generate() -> str:
    """Return a random password of 24 letters."""
    return _as_letters(secrets.token_bytes(_RANDOM_BYTES))


def derive(serial_seed: bytes, machine: str) -> str:
    """Return a machine's first password. The secret store need not change for it, so all clones of a site agree."""
    # Published digests use the same seed with SHA-256. With another hash function, none of them reveals a password.
    return _as_letters(hmac.digest(serial_seed, f"console password {machine}".encode(), "sha512")[:_RANDOM_BYTES])


def hashed(password: str, owner: str) -> str:
    """Return the scrypt hash of crypt(5), for a password from this module.

    Args:
        owner: A public text that names the cluster and the machine. It determines the salt.
    """
    salt = base64.b32encode(hashlib.sha256(owner.encode()).digest())[:24]
    key = hashlib.scrypt(password.encode(), salt=salt, n=1 << _LOG_N, r=_BLOCK_SIZE, p=1, dklen=32)
    parameters = _encode(_LOG_N, 1) + _encode(_BLOCK_SIZE, 5) + _encode(1, 5)
    return f"$7${parameters}{salt.decode()}${_encode(int.from_bytes(key, 'little'), 43)}"


def _as_letters(data: bytes) -> str:
    return data.hex().translate(_HEX_TO_LETTERS)


def _encode(number: int, length: int) -> str:
    """Return a number in crypt's base 64, with the least significant digit first."""
    return "".join(_CRYPT_DIGITS[(number >> 6 * place) % 64] for place in range(length))
