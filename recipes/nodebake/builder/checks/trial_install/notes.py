"""Keep the results of slow checks for the next build. They contain rendered Secrets, so the file is encrypted."""

import hashlib
import json
import os
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from nodebake.builder.util import atomic
from nodebake.builder.util.compact_json import canonical_json

_NONCE_BYTES: Final = 12


def digest(*inputs: object) -> str:
    """Return the SHA-256 (hex) of JSON values."""
    return hashlib.sha256(canonical_json(inputs)).hexdigest()


class Notes:
    """Results in JSON, each under the digest() of everything that it depends on.

    Attributes:
        earlier: The results of the last run.
        used: The results of this run.
    """

    def __init__(self) -> None:
        self.earlier: dict[str, Any] = {}
        self.used: dict[str, Any] = {}

    def recall[Result](self, name: str, compute: Callable[[], Result]) -> Result:
        """Return the known result, or compute it. An earlier tuple returns as a list."""
        if name not in self.used:
            self.used[name] = self.earlier[name] if name in self.earlier else compute()
        result: Result = self.used[name]
        return result

    def keep(self, name: str, result: object) -> None:
        self.used[name] = result

    def forget(self) -> None:
        self.earlier = {}
        self.used = {}

    def read(self, file: Path, key: bytes) -> None:
        """Read `earlier` from a file, unless the file is missing, was changed, or has another key (32 bytes)."""
        with suppress(OSError, ValueError, InvalidTag):
            data = file.read_bytes()
            plain = AESGCM(key).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], None)
            self.earlier = json.loads(zlib.decompress(plain))

    def write(self, file: Path, key: bytes) -> None:
        """Write the results that this run has used."""
        nonce = os.urandom(_NONCE_BYTES)
        plain = zlib.compress(json.dumps(self.used).encode(), 1)
        atomic.write(file, nonce + AESGCM(key).encrypt(nonce, plain, None), mode=0o600)
