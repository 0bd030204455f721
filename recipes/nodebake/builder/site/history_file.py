"""Read and write the history: signed text without secrets, for version control.

    Nodebake history 1
    {"generation": [1, "ID"], "secondParent": null, "accepted": []}
    ["TOPIC", "VALUE", ["NAME", ...]]       what differs from the parent; the value null removes the names
    ...                                     further generations
    {"since": 0, "store": "REVISION", "rekeyed": [], "signingKey": "PEM"}
    SIGNATURE                               of all lines above: ECDSA with SHA-256, DER, base64

After the first receipt, the line before the signature also has "receipt" and "receiptBase".

Each change replaces the last line. So git cannot merge two branches that have both changed the history.
"""

import base64
import json
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from nodebake.builder.credentials import pki, store
from nodebake.builder.model.history import History, Record
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError, Location, record_errors
from nodebake.protocol.artifacts.manifest import fingerprint_of
from nodebake.protocol.typed_json import Key, Reader
from nodebake.protocol.updates.facts import natural_order
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.receipt import Receipt

_FORMAT = b"Nodebake history 1"  # signed too, so that no other signed document is a history
_MERGE = (
    "take history, secret store and lock file together from the branch that is installed (either, if neither is). "
    "Repeat the other branch's doit rekey, discard its media, and build again"
)


class SignedHistory(NamedTuple):
    """A history, and the ID of the cluster whose key has signed it."""

    history: History
    cluster_id: str


class _Header(NamedTuple):
    """The first line of a record."""

    generation: Generation
    second_parent: Annotated[Generation | None, Key("secondParent")]
    accepted: tuple[str, ...]


class _Change(NamedTuple):
    """A further line of a record. The value None removes the names."""

    topic: str
    value: str | None
    names: list[str]


class _Trailer(NamedTuple):
    """The line before the signature."""

    since: int
    store: str
    rekeyed: tuple[str, ...]
    signing_key: Annotated[str, Key("signingKey")]
    receipt: Receipt | None = None
    receipt_base: Annotated[int | None, Key("receiptBase")] = None


_RESTORE = f"restore the file from version control. After a merge, {_MERGE}"
_LINES = Reader(list[Any], "the history", _RESTORE)
_HEADER = Reader(_Header, "a generation in the history", _RESTORE)
_CHANGE = Reader(_Change, "a change in the history", _RESTORE)
_TRAILER = Reader(_Trailer, "the end of the history", _RESTORE)


def read(path: Path) -> SignedHistory | None:
    """Return the content of a history file, or None if the file does not exist.

    Raises:
        BakeError: The file cannot be read, has a merge conflict, or was edited.
    """
    try:
        return parse(path, path.read_bytes())
    except FileNotFoundError:
        return None
    except OSError as error:
        raise BakeError(
            f"cannot read the history: {error.strerror}", where=path, remedy="correct its owner or its permissions"
        ) from error


@lru_cache(maxsize=1)  # a build reads the same megabytes several times
def parse(path: Path, data: bytes) -> SignedHistory:
    """Verify one version of the file at `path`. Raise BakeError if it has a merge conflict, or was edited."""
    lines = data.splitlines()  # git may have converted the line endings
    for number, line in enumerate(lines, 1):
        if line.startswith(b"<<<<<<<"):
            problem = "cannot read the history: two branches have both built or rekeyed, and cannot be merged"
            raise BakeError(problem, where=Location(path, number, 1), remedy=_MERGE)
    try:
        trailer = _TRAILER.parse(lines[-2])
        key = trailer.signing_key.encode()
        if lines[0] == _FORMAT and pki.is_valid_signature(key, base64.b64decode(lines[-1]), _joined(lines[:-1])):
            with record_errors(path):
                records = _parse_records(lines[1:-2])
            history = History(
                records, trailer.since, trailer.store, trailer.rekeyed, trailer.receipt, trailer.receipt_base
            )
            return SignedHistory(history, fingerprint_of(key))
    except ValueError, LookupError, TypeError, AttributeError:
        pass
    raise BakeError(
        "cannot verify the history: it was edited or merged, or a newer Nodebake wrote it",
        where=path,
        remedy=_RESTORE,
    )


def _parse_records(lines: list[bytes]) -> tuple[Record, ...]:
    records = []
    difference: dict[str, dict[str, str | None]] = {}
    for entry in _LINES.parse(b"[" + b",".join(lines) + b"]"):
        if isinstance(entry, dict):
            difference = {}
            header = _HEADER.convert(entry)
            records.append(Record(header.generation, header.second_parent, header.accepted, difference))
        else:
            topic, value, names = _CHANGE.convert(entry)
            difference.setdefault(topic, {}).update(dict.fromkeys(names, value))
    return tuple(records)


def write(path: Path, history: History, secrets: store.Secrets) -> None:
    """Sign a history, and replace the file atomically. The same history gives the same bytes."""
    entries = [entry for record in history.records for entry in _entries(record)]
    key = secrets.signing.public_pem.decode()
    trailer = {"since": history.since, "store": history.store_revision, "rekeyed": history.rekeyed, "signingKey": key}
    if history.receipt:
        trailer |= {"receipt": json.loads(history.receipt.to_json()), "receiptBase": history.receipt_base}
    entries.append(trailer)
    text = _joined([_FORMAT, *(json.dumps(entry).encode() for entry in entries)])
    atomic.write(path, text + base64.b64encode(store.sign(secrets, text)) + b"\n", mode=0o644)


def _entries(record: Record) -> Iterator[object]:
    """Yield the lines of a record. Names with the same value share a line, such as the machines of a pool."""
    yield {"generation": record.generation, "secondParent": record.second_parent, "accepted": record.accepted}
    for topic, values in sorted(record.difference.items()):
        names: dict[str | None, list[str]] = {}
        for name in sorted(values, key=natural_order):
            names.setdefault(values[name], []).append(name)
        yield from ([topic, value, group] for value, group in names.items())


def _joined(lines: list[bytes]) -> bytes:
    return b"".join(line + b"\n" for line in lines)
