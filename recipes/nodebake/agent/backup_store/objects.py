"""Store a namespace's objects at the backup target, as a List in JSON, compressed with gzip and encrypted with age.

The objects include Secrets, and etcd machines have the backup key. So these files have a key that only control planes
have. A file's name is an HMAC of its content: unchanged objects need no new file, and no file can pass for another.
"""

from __future__ import annotations

import hmac
import json
import logging
import tempfile
from collections.abc import Collection, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..etcd.backup_target import Target
from ..host.system import System
from . import sealed

log = logging.getLogger(__name__)

_FOLDER = "objects"
_ENDING = ".json.gz.age"
_BATCH = 64  # files of at most a megabyte. The temporary directory may be in memory


@dataclass(frozen=True)
class State:
    """The facts about an object that its manifest lacks. Version 0.5.0 would apply them if they were in the object.

    Attributes:
        status: The status of a custom resource.
        has_pods: A custom resource has lasting pods, directly or through other objects.
        claims: The names of the claims that those pods use.
        allocated: The spec of a Service, with its addresses and node ports.
    """

    status: Json = field(default_factory=dict)
    has_pods: bool = False
    claims: list[str] = field(default_factory=list)
    allocated: Json = field(default_factory=dict)


_STATES = Reader(dict[str, State], "the saved objects", "Use another copy")


@dataclass(frozen=True)
class Objects:
    """The objects of one namespace.

    Attributes:
        items: The objects, without the fields that the cluster has generated, but with their UIDs and owners.
        gaps: One text for each kind of object that is missing from `items`, with the reason.
        has_retired_key: load() has opened them with an earlier key, which a thief may have too.
        states: UID -> the state, for Services and custom resources. Version 0.5.0 has saved none.
    """

    items: Sequence[Json]
    gaps: Sequence[str] = ()
    has_retired_key: bool = False
    states: Mapping[str, State] = field(default_factory=dict)


def save(target: Target, objects: Objects, verified: Container[str] = ()) -> str:
    """Upload objects unless the target has an intact file with them. Return the file's name, or raise AgentError.

    `verified` is a result of intact() from the same run.
    """
    key = _keys(target.system)[0]
    document = {
        "apiVersion": "v1",
        "kind": "List",
        "items": objects.items,
        "gaps": objects.gaps,
        "states": objects.states,
    }
    content = json.dumps(document, default=vars, sort_keys=True, separators=(",", ":")).encode()
    name = _name(key, content)
    if name in verified:
        return name
    with tempfile.TemporaryDirectory() as folder:
        for stored in target.download_present([f"{_FOLDER}/{name}"], Path(folder)):
            with suppress(AgentError):
                _open(target.system, stored)
                return name
            log.warning("replacing the damaged file %s/%s. Check the backup target's disk", _FOLDER, name)
        file = Path(folder, name)
        file.write_bytes(sealed.seal(target.system, key, content))
        target.upload(file, f"{_FOLDER}/{name}")
    return name


def intact(target: Target, names: Collection[str]) -> set[str]:
    """Read many small files with few runs of rclone, and return the names of the intact ones.

    Nothing is known about the other files. save() and load() read each of them again, and report the reason.
    """
    found = set()
    for batch in batched((f"{_FOLDER}/{name}" for name in names), _BATCH, strict=False):
        with tempfile.TemporaryDirectory() as folder, suppress(AgentError, OSError):
            for file in target.download_present(batch, Path(folder), "--max-size=1M"):
                with suppress(AgentError):
                    _open(target.system, file)
                    found.add(file.name)
    return found


def load(target: Target, name: str) -> Objects:
    """Return the objects that save() has stored under a name, or raise AgentError."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, Path(name).name)
        target.download(f"{_FOLDER}/{file.name}", file)
        if not file.exists():  # in a bucket, rclone takes a missing file for an empty directory, and succeeds
            raise AgentError(
                f"cannot read {_FOLDER}/{file.name} at the backup target: it is missing", "Use another copy"
            )
        content = _open(target.system, file)
    document = json.loads(content)
    has_retired_key = file.name != _name(_keys(target.system)[0], content)
    states = _STATES.convert(document.get("states", {}))
    return Objects(document["items"], tuple(document["gaps"]), has_retired_key, states)


def delete_except(target: Target, names: Collection[str]) -> None:
    """Delete all other files that save() has written."""
    unused = [path for path in target.find(f"{_FOLDER}/*{_ENDING}") if Path(path).name not in names]
    target.delete(unused)


def _open(system: System, file: Path) -> bytes:
    """Return the content of a file, if it is what the file's name stands for."""
    keys = _keys(system)
    with suppress(AgentError):
        content = sealed.unseal(system, keys, file.read_bytes())
        if any(hmac.compare_digest(_name(key, content), file.name) for key in keys):
            return content
    raise AgentError(
        f"cannot read {_FOLDER}/{file.name} at the backup target: it is damaged, or has a newer key than this machine",
        "Use another copy. For a newer key, install the newest update bundle first: sudo nodebake apply BUNDLE",
    )


def _keys(system: System) -> list[str]:
    """Return all keys so far, the newest first."""
    if keys := (system.text(paths.OBJECTS_KEY) or "").split():
        return keys
    raise AgentError(
        f"cannot use saved objects: this machine lacks {paths.OBJECTS_KEY}", "Update the cluster with the newest bundle"
    )


def _name(key: str, content: bytes) -> str:
    return f"{hmac.digest(key.encode(), content, 'sha256').hex()}{_ENDING}"
