"""Say what a file is that someone has taken for an image archive."""

from __future__ import annotations

import re
from typing import NamedTuple

from ..untrusted import compression_of

HEAD_BYTES = 1024  # enough for all functions here


class FileKind(NamedTuple):
    """The description of a file, as in "it is DESCRIPTION", and the usual remedy, if any."""

    description: str
    remedy: str = ""


TEXT = FileKind("a text file")
EMPTY = FileKind("an empty file")
_DOWNLOAD = "Download the archive again, and check that the server needs no login"
_UNPACK = "Unpack the file, and use the image archives that it contains"
_KINDS = {  # pattern of the first bytes -> kind
    rb"\Z": EMPTY,
    rb"version https://git-lfs\.": FileKind("only a pointer of Git LFS", "Run git lfs pull in its repository"),
    rb"(?i)(\xef\xbb\xbf)?\s*<(!doctype html|html|head|body)": FileKind("an HTML page", _DOWNLOAD),
    rb"(\xef\xbb\xbf)?\s*<": FileKind("an XML or HTML document", _DOWNLOAD),
    rb'(\xef\xbb\xbf)?\s*(\{\s*"|\[\s*[{"])': FileKind("a JSON document", _DOWNLOAD),
    rb"PK\x03\x04": FileKind("a ZIP archive", _UNPACK),
    rb"7z\xbc\xaf": FileKind("a 7-Zip archive", _UNPACK),
    rb"Rar!\x1a": FileKind("a RAR archive", _UNPACK),
    rb"\x04\x22\x4d\x18": FileKind("compressed with LZ4", "Uncompress the file with lz4 -d"),
    rb"\x7fELF": FileKind("a Linux binary"),
    rb"(?s)\xff\xfe(\x1f\0|.*\0{16})": FileKind(
        "binary data that PowerShell's > has converted to text", "Save the image again with -o FILE instead of > FILE"
    ),
    rb"\xff\xfe|\xfe\xff|[^\x00-\x08\x0e-\x19]*\Z": TEXT,
}


def is_tar(head: bytes) -> bool:
    """Return whether an uncompressed file begins with a tar header in any format since POSIX.1-1988."""
    return head[257:262] == b"ustar"


def kind_of(head: bytes) -> FileKind | None:
    """Return the kind of a file, or None if the file may be an archive or is unknown binary data."""
    if is_tar(head) or compression_of(head):
        return None
    return next((kind for pattern, kind in _KINDS.items() if re.match(pattern, head)), None)
