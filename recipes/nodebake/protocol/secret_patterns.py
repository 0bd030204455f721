"""Patterns of secrets in text. The agent redacts its output with them, and the builder keeps secrets out of git."""

from __future__ import annotations

import base64
import re

PEM = re.compile(r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY.*?(?:-----END [A-Z0-9 ]*PRIVATE KEY-----|\Z)", re.DOTALL)
AGE_KEY = re.compile(r"AGE-SECRET-KEY-[A-Z0-9-]+", re.IGNORECASE)
JWT = re.compile(r"\beyJ[\w-]{10,}\.[\w-]{10,}\.[\w-]*")
# The groups are the scheme, and USER:PASSWORD.
URL_LOGIN = re.compile(r"(\b[a-z][a-z0-9+.-]{0,20}://)([^\s/@:]*:[^\s/@]+)(?=@)", re.IGNORECASE)
# The end of a secret's name, in any case: token, bootstrap-token, token-secret, AUTH_PASS, PrivateKey.
NAME_ENDING = (
    r"client-key-data|(?<!initial-cluster-)token|secret|passw(?:or)?d|passphrase|(?:auth-?|(?<!proxy)_)pass"
    r"|(?:private|preshared|api|access|secret|encryption|master|signing)[_-]?key"
)


def _base64_forms(word: bytes) -> tuple[str, ...]:
    """Return the base64 forms of a word inside a longer text.

    Base64 encodes groups of three bytes, so the form depends on the position in the group at which the word starts.
    """
    forms = []
    for shift in range(3):
        length = (len(word) + shift) // 3 * 3 - shift
        text = base64.b64encode(bytes(shift) + word[:length]).decode()
        forms.append(text[4:] if shift else text)
    return tuple(forms)


ENCODED_KEYS = (*_base64_forms(b"PRIVATE KEY"), *_base64_forms(b"AGE-SECRET-KEY-"))
