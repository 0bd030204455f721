"""Find secrets in bytes: known secrets by their value, in any encoding, and unknown secrets by their format.

The search decodes base64, hexadecimal, PEM, gzip, and the escapes of JSON and YAML, also when they are nested. Binary
data is searched only for known keys, and for private keys and certificates in DER: programs contain PEM keys for their
own tests.
"""

import binascii
import re
import string
import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

_DEPTH = 4  # levels of nested encodings
_LARGEST = 64 << 20  # bytes of unpacked gzip data; the rest is not searched
_SHORTEST = 16  # characters; shorter runs of base64 digits are not searched
_NUMBER = 32  # bytes; every secret number has at least this length, leading zeros included
_BLOCK = 8  # bytes in an integer of the format "Q"

_ESCAPE = b"\\"
_DIGITS = f"{string.ascii_letters}{string.digits}+/".encode()  # of base64
_ONLY_RUNS = bytes(byte if byte in _DIGITS else 0x20 for byte in range(256))
_WORD = re.compile(rb"/([a-z0-9]{16})(?=/)")  # a pattern that begins with a constant is far faster
_HEX = re.compile(rb"(?:[0-9a-fA-F]{2}){32,}")
_WRAPPED = re.compile(rb"\n(?<=[A-Za-z0-9+/]{60}\n)\s*(?=[A-Za-z0-9+/])")  # a line break in base64
_PEM = re.compile(rb"-----BEGIN (?:[A-Z0-9]+ )*PRIVATE KEY(?: BLOCK)?-----([A-Za-z0-9+/=\s]*)")
# The start of a DER private key: PKCS #8 (version, algorithm), SEC 1 (version 1, a number of the curve's size) or
# PKCS #1 (version 0, modulus).
_DER = re.compile(
    rb"\x30(?:[\x10-\x7f]|\x81.|\x82..)(?:\x02\x01[\x00\x01]\x30[\x05-\x20]\x06[\x03-\x0a]"
    rb"|\x02\x01\x01\x04[\x20\x30\x42]|\x02\x01\x00\x02[\x40-\x82])",
    re.DOTALL,
)
_TOKEN = re.compile(rb"(?<![A-Za-z0-9.])[a-z0-9]{6}\.([a-z0-9]{16})(?![A-Za-z0-9])")
_KUBECONFIG = re.compile(rb"\bkind[\"']?:\s*[\"']?Config\b")
_CREDENTIAL = re.compile(rb"[\s\"'{,](?:token|password)[\"']?:\s*[\"']?(?![a-z0-9]{6}\.[a-z0-9]{16}\b)[^\s\"']")
_MASTERS = b"system:masters"  # this group's full control of the cluster cannot be revoked


@dataclass(frozen=True, slots=True)
class Findings[T]:
    """The secrets found in some bytes.

    Attributes:
        secrets: The known secrets, as the values of a SecretIndex.
        unknown: Descriptions of unknown secrets, such as "a bootstrap token".
    """

    secrets: frozenset[T]
    unknown: frozenset[str]


@dataclass(frozen=True)
class SecretIndex[T]:
    """The known secrets: mappings from the bytes to search for to an object that identifies the secret.

    Each text makes the search slower, so a secret that each worker has must be a number, a word or a blob.
    """

    texts: Mapping[bytes, T] = field(default_factory=dict)
    numbers: Mapping[bytes, T] = field(default_factory=dict)  # at least 32 random bytes, which are never valid text
    words: Mapping[bytes, T] = field(default_factory=dict)  # 16 lowercase letters and digits
    blobs: Mapping[bytes, T] = field(default_factory=dict)  # decoded bodies of PEM private keys

    def search(self, data: bytes) -> Findings[T]:
        return self._search(_parts(data, _DEPTH))

    def search_shared(self, data: bytes) -> Findings[T]:
        """Search data that the indexes of other sites will search too. The data is decoded only once."""
        return self._search(_kept_parts(data))

    def _search(self, parts: Iterable[tuple[bytes, list[bytes] | None]]) -> Findings[T]:
        secrets: set[T] = set()
        unknown: set[str] = set()
        for part, runs in parts:
            if runs is None:
                keys = self._keys(part)
                secrets |= keys
                if _DER.search(part) and not keys:
                    unknown.add("a private key (DER)")
                if part.startswith(b"\x30\x82") and _MASTERS in part:
                    unknown.add(f"a certificate of {_MASTERS.decode()}")
                continue
            secrets |= {secret for value, secret in self.texts.items() if value in part}
            words = set(_WORD.findall(b"/".join([b"", *runs, b""]).replace(b"+", b"/")))
            secrets |= {self.words[word] for word in words if word in self.words}
            unknown.update(self._unknown_credentials(part, words))
            for body in _PEM.findall(part) if runs else ():
                keys = self._keys(_decoded(body))
                secrets |= keys
                if not keys:
                    unknown.add("a private key (PEM)")
        return Findings(frozenset(secrets), frozenset(unknown))

    def _keys(self, blob: bytes) -> set[T]:
        if len(blob) <= _NUMBER:  # usually a digest, so compare the whole value only
            return {self.numbers[form] for form in (blob, blob.lstrip(b"\0")) if form in self.numbers}
        blocks = memoryview(blob)[: len(blob) - len(blob) % _BLOCK].cast("Q")
        candidates = {number for block in self._by_block.keys() & blocks for number in self._by_block[block]}
        keys = {self.numbers[number] for number in candidates if number in blob}
        return keys | ({self.blobs[blob]} if blob in self.blobs else set())

    @cached_property
    def _by_block(self) -> dict[int, list[bytes]]:
        """Block -> the numbers that contain it. One of a number's first blocks is aligned, wherever the number is."""
        index: dict[int, list[bytes]] = {}
        for number in self.numbers:
            for offset in range(_BLOCK):
                [block] = struct.unpack_from("Q", number, offset)
                index.setdefault(block, []).append(number)
        return index

    def _unknown_credentials(self, text: bytes, words: Set[bytes]) -> Iterator[str]:
        possible = any(b"." + word in text for word in words if word not in self.words)
        if possible and any(secret not in self.words for secret in _TOKEN.findall(text)):
            yield "a bootstrap token"
        if b"Config" in text and _KUBECONFIG.search(text) and _CREDENTIAL.search(text):
            yield "a kubeconfig with a credential"


@lru_cache(maxsize=2048)  # more than the files of a payload
def _kept_parts(data: bytes) -> tuple[tuple[bytes, list[bytes] | None], ...]:
    return tuple(_parts(data, _DEPTH))


def _parts(data: bytes, depth: int) -> Iterator[tuple[bytes, list[bytes] | None]]:
    """Yield the data and everything encoded in it, each with its runs of base64 digits.

    Binary data has None instead of runs. Text that still contains escapes has an empty list.
    """
    if data.startswith(b"\x1f\x8b"):
        data = _gunzipped(data)
    if not _is_text(data):
        yield data, None
        return
    if _ESCAPE in data:
        yield data, []
        data = data.replace(b"\\n", b"\n").replace(_ESCAPE, b"")
    data = data.replace(b"\r\n", b"\n")
    runs = _runs(data)
    yield data, runs
    if not depth:
        return
    yield from ((binascii.unhexlify(run), None) for run in runs if _HEX.fullmatch(run))
    joined = _WRAPPED.sub(b"", data)
    for run in runs if len(joined) == len(data) else _runs(joined):
        if not _HEX.fullmatch(run):
            yield from _parts(_decoded(run), depth - 1)


def _runs(text: bytes) -> list[bytes]:
    return [run for run in text.translate(_ONLY_RUNS).split() if len(run) >= _SHORTEST]


def _is_text(data: bytes) -> bool:
    if b"\0" in data:
        return False
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def _decoded(base64: bytes) -> bytes:
    """Decode base64 text. If its end is cut off, leave out the incomplete byte."""
    digits = b"".join(base64.split()).rstrip(b"=")
    if len(digits) % 4 == 1:
        digits = digits[:-1]
    return binascii.a2b_base64(digits + b"=" * (-len(digits) % 4))


def _gunzipped(data: bytes) -> bytes:
    """Return the unpacked gzip members up to the first invalid one, at most _LARGEST bytes."""
    unpacked = b""
    while data.startswith(b"\x1f\x8b") and len(unpacked) < _LARGEST:
        member = zlib.decompressobj(wbits=31)
        try:
            unpacked += member.decompress(data, _LARGEST - len(unpacked))
        except zlib.error:
            break
        data = member.unused_data
    return unpacked
