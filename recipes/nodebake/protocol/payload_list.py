"""The signed list of the payloads on payloads.iso.

Like a manifest, the list has a line with its signature, a line that names the format, and JSON.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterable
from typing import NamedTuple

FILE_NAME = "payloads.signed"
FORMAT_LINE = b"Nodebake payloads 1\n"


class ListedPayload(NamedTuple):
    """One payload on the volume.

    Attributes:
        file_name: Name of the file on the volume.
        digest: SHA-256 in hex.
        size: Bytes of the file.
    """

    file_name: str
    digest: str
    size: int


def signed(payloads: Iterable[ListedPayload], sign: Callable[[bytes], bytes]) -> bytes:
    """Serialize a list, with the signature that `sign` returns."""
    text = FORMAT_LINE + json.dumps(sorted(payloads)).encode()
    return base64.b64encode(sign(text)) + b"\n" + text


def parse(content: bytes) -> list[ListedPayload]:
    """Parse a list whose signature is known to be valid."""
    return [ListedPayload(*fields) for fields in json.loads(content.split(b"\n", 2)[2])]
