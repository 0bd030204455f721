"""Recognize the sample clusters. They are for trying Nodebake, so their keys need not survive."""

import hashlib
from pathlib import Path
from typing import Final

from nodebake.builder.util.installation import RECIPES

# File name -> digest(). git cannot tell an edited sample from a shipped one once the operator has committed the edit.
DIGESTS: Final = {
    "external-etcd.yaml": "78e14b76117ec767",
    "ha.yaml": "428a4de0a7a8046b",
    "large.yaml": "151b5b95f3ef7b5f",
    "single.yaml": "72620c0475926048",
}


def digest(file: Path) -> str:
    """Return the beginning of a file's SHA-256. Line ends do not count, because git may convert them."""
    return hashlib.sha256(file.read_bytes().replace(b"\r\n", b"\n")).hexdigest()[:16]


def is_among_samples(file: Path) -> bool:
    """Return whether a cluster file is in the directory of the samples."""
    return file.resolve().parent == RECIPES / "clusters"


def is_unmodified(file: Path) -> bool:
    """Return whether a cluster file is a sample as Nodebake ships it."""
    return is_among_samples(file) and DIGESTS.get(file.name) == digest(file)
