"""Sign a gzip file, so that the file can be checked without unpacking it.

The last member of the file is empty. Its comment (RFC 1952, 2.3.1) has a title, the SHA-256 of all earlier bytes, a
description in JSON, and the signature of these three lines. gzip ignores the comment.
"""

from __future__ import annotations

import hmac
import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO

from nodebake.builder.util.hashing import hash_range
from nodebake.protocol.untrusted import InvalidArchive

Sign = Callable[[bytes], bytes]  # must always return the same signature for the same bytes

_TITLE = b"Nodebake signed gzip 1"
_HEADER = b"\x1f\x8b\x08\x10\0\0\0\0\0\xff"  # with the flag FCOMMENT
_END = b"\0\x03\0" + bytes(8)  # the comment's end, an empty block, and the checksum and size of no data
_MEMBER_SIZE = 2048  # bytes


def append_signature(file: IO[bytes], description: Mapping[str, str], sign: Sign) -> None:
    """Sign a gzip file that is open for reading and writing."""
    size = file.seek(0, os.SEEK_END)
    file.write(_member(file, size, json.dumps(description).encode(), sign))


def check(path: Path, sign: Sign) -> dict[str, str]:
    """Return the description of an intact file.

    Raises:
        InvalidArchive: A byte has changed, or another key has signed the file.
    """
    with path.open("rb") as file:
        size = file.seek(max(0, file.seek(0, os.SEEK_END) - _MEMBER_SIZE))
        member = file.read(_MEMBER_SIZE)
        lines = member.split(b"\n")
        if len(lines) != 4 or lines[0] != _HEADER + _TITLE:
            raise InvalidArchive("it does not end with a signature, so it is cut off or not from Nodebake")
        if not hmac.compare_digest(member, _member(file, size, lines[2], sign)):
            raise InvalidArchive("it was changed, or it is signed with the key of another cluster")
    return dict(json.loads(lines[2]))


def _member(file: IO[bytes], size: int, description: bytes, sign: Sign) -> bytes:
    """Return the member that signs the first `size` bytes of a file."""
    signed = b"\n".join([_TITLE, hash_range(file, 0, size).encode(), description, b""])
    return (_HEADER + signed + sign(signed).hex().encode()).ljust(_MEMBER_SIZE - len(_END)) + _END
