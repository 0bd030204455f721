"""Read facts from a database file of etcd. Unlike etcdutl, this module needs no lock, so etcd may be running.

The file is a B+ tree (bbolt v1.5, internal/common). Its bucket `key` maps each revision to a KeyValue message.
This module does not judge whether data is intact or complete: member/replay.py leaves that to etcd.
"""

from __future__ import annotations

import mmap
import os
import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol.typed_json import Reader, UnreadableRecord

from .client import EtcdError

ABOUT_KEY = b"/nodebake/etcd/about"  # JSON: the ID of the cluster, and its version of Kubernetes
_SECRETS = b"/registry/secrets/"
KUBE_SYSTEM = b"/registry/namespaces/kube-system"
_UID = re.compile(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_ENCRYPTED = re.compile(rb"k8s:enc:\w+:v\d:([\w-]+):")
_PAGE = struct.Struct("<QHHI")  # ID, flags, number of elements, number of further pages
_META = struct.Struct("<16xI4xI4xQ24xQ")  # magic number, page size, root page, transaction
_BRANCH = struct.Struct("<IIQ")  # offset of the key, its size, child page
_LEAF = struct.Struct("<4xIII")  # offset of the key, its size, size of the value
_MAGIC = 0xED0CDAED
_IS_BRANCH = 1
_MAX_NODE = 1 << 28  # bytes; a damaged page may claim any size
_DAMAGE = (ValueError, LookupError, OverflowError, RecursionError, struct.error)


@dataclass(frozen=True)
class Contents:
    """The facts that tell whether a database can be restored.

    Attributes:
        revision: The last revision, or None if it is unknown.
        cluster: ID of the cluster that wrote the data, or "" if it is unknown.
        kubernetes: Version of Kubernetes, or "" if it is unknown.
        keys: Names of the keys with which the present Secrets are encrypted.
    """

    revision: int | None = None
    cluster: str = ""
    kubernetes: str = ""
    keys: tuple[str, ...] = ()


class _About(NamedTuple):
    """The value of ABOUT_KEY. See Contents."""

    cluster: str = ""
    kubernetes: str = ""


_ABOUT = Reader(_About, f"the key {ABOUT_KEY.decode()} in etcd's data", "Use another backup or another member's data")


def revision(path: Path) -> int | None:
    """Return the last revision of a database, or None if the file is missing or damaged. Only a few pages are read."""
    try:
        with path.open("rb") as file:
            tree = _Tree(file.fileno())
            # A compaction can delete the entry of the last revision.
            compacted = dict(tree.bucket(b"meta")).get(b"scheduledCompactRev", b"")
            last, _ = next(tree.bucket(b"key"), (b"", b""))
    except (OSError, *_DAMAGE):
        return None
    return max(int.from_bytes(last[:8]), int.from_bytes(compacted[:8]))


def inspect(path: Path) -> Contents:
    """Read a whole database.

    Raises:
        EtcdError: The file is missing or damaged.
    """
    values: dict[bytes, bytes] = {}
    try:
        with path.open("rb") as file:
            for _, message in _Tree(file.fileno()).bucket(b"key"):
                key, value = _key_value(message)
                if key == ABOUT_KEY:
                    values.setdefault(key, value)
                elif key.startswith(_SECRETS):
                    values.setdefault(key, value[:256])
        about = _ABOUT.parse(values.pop(ABOUT_KEY, b"") or "{}")
    except UnreadableRecord as error:
        raise EtcdError(f"{path}: {error.problem}", error.remedy) from error
    except (OSError, *_DAMAGE) as error:
        raise EtcdError(f"cannot read the etcd database {path}: the file is missing or damaged") from error
    keys = {match[1].decode() for match in map(_ENCRYPTED.match, values.values()) if match}
    return Contents(revision(path), about.cluster, about.kubernetes, tuple(sorted(keys)))


def installation(path: Path) -> str:
    """Return the UID of the namespace kube-system in an intact database, or "" if Kubernetes has not started yet."""
    return uid_in(value_of(path, KUBE_SYSTEM))


def value_of(path: Path, wanted_key: bytes) -> bytes:
    """Return the last value of a key in an intact database, or b"" if the key is missing."""
    with path.open("rb") as file:
        entries = (_key_value(message) for _, message in _Tree(file.fileno()).bucket(b"key"))
        return next((value for key, value in entries if key == wanted_key), b"")


def uid_in(stored_object: bytes) -> str:
    """Return the UID of an object as the API server has stored it, or ""."""
    uid = _UID.search(stored_object)
    return uid[0].decode() if uid else ""


class _Tree:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        # Like bbolt, use the other of the two meta pages if one is damaged.
        first = _META.unpack(os.pread(descriptor, _META.size, 0))
        second = _META.unpack(os.pread(descriptor, _META.size, first[1] if first[0] == _MAGIC else mmap.PAGESIZE))
        metas = [meta for meta in (first, second) if meta[0] == _MAGIC]
        _, self._page_size, self._root, _ = max(metas, key=lambda meta: meta[3])

    def bucket(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of a bucket, the highest key first."""
        header = dict(self._entries(self._page(self._root)))[name]
        root = int.from_bytes(header[:8], "little")
        return self._entries(self._page(root) if root else header[16:])  # a small bucket follows its header

    def _page(self, number: int) -> bytes:
        offset = number * self._page_size
        stored_number, _, _, overflow = _PAGE.unpack(os.pread(self._descriptor, _PAGE.size, offset))
        size = (1 + overflow) * self._page_size
        if stored_number != number or size > _MAX_NODE:
            raise ValueError
        return os.pread(self._descriptor, size, offset)

    def _entries(self, page: bytes) -> Iterator[tuple[bytes, bytes]]:
        _, flags, count, _ = _PAGE.unpack_from(page)
        for index in reversed(range(count)):
            element = _PAGE.size + index * _LEAF.size
            if flags & _IS_BRANCH:
                yield from self._entries(self._page(_BRANCH.unpack_from(page, element)[2]))
            else:
                offset, key_size, value_size = _LEAF.unpack_from(page, element)
                end_of_key = element + offset + key_size
                yield page[element + offset : end_of_key], page[end_of_key : end_of_key + value_size]


def _key_value(message: bytes) -> tuple[bytes, bytes]:
    """Return fields 1 and 5 of the protobuf message KeyValue. The value of a deleted key is empty."""
    strings = {}
    position = 0
    while position < len(message):
        tag, position = _varint(message, position)
        number, position = _varint(message, position)
        if tag & 7 == 2:  # a string, and the number is its length
            strings[tag >> 3] = message[position : position + number]
            position += number
    return strings.get(1, b""), strings.get(5, b"")


def _varint(message: bytes, position: int) -> tuple[int, int]:
    """Return the number at a position, and the position after it."""
    number = 0
    for index, byte in enumerate(message[position : position + 10]):
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return number, position + index + 1
    raise ValueError
