"""Remove secrets from text: everything that looks like a secret, and the known secrets of this machine."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Any

from nodebake.protocol.secret_patterns import AGE_KEY, ENCODED_KEYS, JWT, NAME_ENDING, PEM, URL_LOGIN

from ...host.system import System

REDACTED = "[removed]"

# The end of a key whose beginning was cut off.
_PEM_END = re.compile(r"\A(?:(?!-----BEGIN ).)*?-----END [A-Z0-9 ]*PRIVATE KEY-----", re.DOTALL)
_BOOTSTRAP_TOKEN = re.compile(r"(?<![a-z0-9])[a-z0-9]{6}\.[a-z0-9]{16}(?![a-z0-9])")
_PASSWORD_HASH = re.compile(r"\$(?:[156]|2[aby]|g?y)\$[\w./$=]{20,}")  # the formats of crypt(5)
_HEADER = re.compile(r"((?:proxy-)?authorization[\"']?[ \t]*[:=][ \t]*)(\S[^\r\n]*)", re.IGNORECASE)
_BEARER = re.compile(r"\b(bearer[ \t]+)([\w.~+/=-]+)", re.IGNORECASE)
# Values whose name ends like that of a secret.
_NAMED = re.compile(
    rf"""((?:{NAME_ENDING}|(?<=["'])auth)["']?[ \t]*[:=][ \t]*)
        ("(?:[^"\\\n]|\\.)*"|'[^'\n]*'|[^\s"',;&}}\]]+)""",
    re.IGNORECASE | re.VERBOSE,
)
# The same with a space between name and value, as on command lines and in some configuration files.
_SPACED = re.compile(
    r"(?<!\S)((?:--?(?:password|passwd|token|secret)|auth_pass|(?:wpa-)?psk)[ \t]+)(\S+)", re.IGNORECASE
)
_LOGIN = re.compile(r"(?<!\S)((?:-u|--user)[ \t]+[^\s:]+:)(\S+)")
_DELIMITER = re.compile(r"""[\s"',;&}\]@]""")  # ends a value in the patterns above
_STAND_IN = "NodebakeKnownValue"  # unlike REDACTED, it has no delimiter
_WORD_LENGTH = 10  # at least
_WORD = re.compile(rf"[A-Za-z0-9+/_=-]{{{_WORD_LENGTH},}}")

# Files with this machine's secrets. Secrets that are found in these files are removed wherever else they occur.
_SECRET_FILES = (
    "etc/kubernetes/*/*.key",
    "etc/etcd/pki/*.key",
    "etc/kubernetes/*.conf",
    "etc/kubernetes/encryption.yaml",
    "etc/nodebake/*.key",
    "etc/nodebake/machine.pem",
    "etc/nodebake/rclone.conf",
    "etc/nodebake/objects/*",
    "etc/nodebake/charts/releases.json",
    "var/lib/kubelet/pki/*.pem",
    "var/lib/kubelet/config.json",
    "var/lib/kubelet/*.conf",
    "var/lib/kubelet/kubeconfig",
    "var/lib/nodebake/recovery/key",
    "etc/ssh/ssh_host_*_key",
    "run/nodebake-controller/*",
)


class Redactor:
    """Replaces secrets in text by REDACTED.

    Args:
        secrets: Values to replace, whatever they look like.
    """

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        values = {value for value in secrets if len(value) >= 4}
        words = {value for value in values if _WORD.fullmatch(value)}
        self._phrases = sorted(values - words, key=len, reverse=True)
        # A control plane knows thousands of tokens. Searching the text for each of them would take minutes.
        self._words_by_start: dict[str, list[str]] = {}
        for word in words:
            self._words_by_start.setdefault(word[:_WORD_LENGTH], []).append(word)

    @classmethod
    def for_machine(cls, system: System) -> Redactor:
        """Return a redactor that knows this machine's secrets, as far as this user may read them."""
        texts = [system.text(path, 64 << 20) for pattern in _SECRET_FILES for path in system.glob(pattern)]
        return cls(value for text in texts if text is not None for value in _find_secrets(text))

    def redact(self, text: str) -> str:
        """Return the text without secrets."""
        text = _PEM_END.sub(REDACTED, text)
        text = PEM.sub(REDACTED, text)
        for value in filter(_DELIMITER.search, self._phrases):  # a pattern would remove only its beginning
            text = text.replace(value, _STAND_IN)
        text = _HEADER.sub(rf"\g<1>{REDACTED}", text)
        text = _BEARER.sub(rf"\g<1>{REDACTED}", text)
        text = URL_LOGIN.sub(rf"\g<1>{REDACTED}", text)
        text = _NAMED.sub(rf"\g<1>{REDACTED}", text)
        text = _SPACED.sub(rf"\g<1>{REDACTED}", text)
        text = _LOGIN.sub(rf"\g<1>{REDACTED}", text)
        text = AGE_KEY.sub(REDACTED, text)
        text = _PASSWORD_HASH.sub(REDACTED, text)
        text = JWT.sub(REDACTED, text)
        text = _BOOTSTRAP_TOKEN.sub(REDACTED, text)
        for value in (_STAND_IN, *self._phrases):
            text = text.replace(value, REDACTED)
        redact_word = cache(self._redact_word)  # logs repeat most of their words
        return _WORD.sub(lambda match: redact_word(match[0]), text)

    def _redact_word(self, word: str) -> str:
        """Return a word without the secrets that it contains, as in PW=secret or /path/secret."""
        if any(key in word for key in ENCODED_KEYS):
            return REDACTED
        starts = (word[index : index + _WORD_LENGTH] for index in range(len(word) - _WORD_LENGTH + 1))
        candidates = {secret for start in starts for secret in self._words_by_start.get(start, ())}
        for secret in sorted(candidates, key=len, reverse=True):
            word = word.replace(secret, REDACTED)
        return word


def _find_secrets(text: str) -> Iterable[str]:
    """Yield the secret values in the text of a file."""
    for block in PEM.findall(text):
        yield from (line for line in block.splitlines() if not line.startswith("-----"))
    if _WORD.fullmatch(text.strip()):  # a file with nothing but a key, such as the recovery key
        yield text.strip()
    for key in AGE_KEY.findall(text):
        yield key.rpartition("-")[2]
    for _, value in _NAMED.findall(text):
        yield from _secret_parts(value.strip("\"'"))
    for token in _BOOTSTRAP_TOKEN.findall(text):
        yield from _secret_parts(token)
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
        yield from _secrets_in_json(json.loads(text))


def _secrets_in_json(document: Any) -> Iterable[str]:
    """Yield the secrets that JSON hides from a search of its text: in Helm values, Secrets and registry logins."""
    for release in document.values():
        if isinstance(release, dict) and isinstance(release.get("values"), str):
            yield from _find_secrets(release["values"])
    for item in document.get("items", ()):
        if item["kind"] == "Secret":
            for key, value in (item.get("data") or {}).items():
                decoded = base64.b64decode(value or "").decode(errors="replace").strip()
                yield from _find_secrets(f"{key}: {decoded}")
                if _NAMED.search(f"{key}: value"):
                    yield decoded
    for login in document.get("auths", {}).values():
        encoded = str(login.get("auth", "")) if isinstance(login, dict) else ""
        try:
            user_and_password = base64.b64decode(encoded).decode(errors="replace")
        except ValueError:  # _NAMED has found the damaged value as it is
            continue
        yield user_and_password
        yield user_and_password.partition(":")[2]


def _secret_parts(value: str) -> Iterable[str]:
    """Yield a value, and its long parts after the first dot.

    The part before the dot is left out, because the ID of a bootstrap token is not secret.
    """
    yield value
    yield value.strip("=")
    yield from (part for part in value.split(".")[1:] if len(part) >= 10)
