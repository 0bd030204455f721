"""Cache the parsed cluster file. Parsing takes half the time of a no-op build."""

from __future__ import annotations

import hashlib
import io
import os
import pickle
import sys
from contextlib import suppress
from datetime import datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

from recipes.model.cluster import Cluster
from recipes.model.lifetimes import Lifetimes
from recipes.util import atomic
from recipes.util.errors import BakeError
from recipes.util.hashing import stat_key

NAME: Final = ".cluster"  # in the secret store, which only the operator can write to; the file holds no secret
_MODULES: Final = frozenset(
    (Cluster.__module__, Lifetimes.__module__, "datetime", "ipaddress", type(Path()).__module__)
)


def load(file: Path, *, now: datetime, code: str, store: Path) -> Cluster:
    """Return the cluster of a cluster file, from the cache if nothing has changed.

    now: the current time with a time zone.
    code: a digest of the program's code.
    store: the secret store, which contains the cache. Without a secret store nothing is cached.

    The cluster file, the files that it names and the code decide whether the cache is valid. Raises what
    validation.load() raises.
    """
    path = Path(os.path.abspath(file))  # noqa: PTH100 (a link stays a link)
    key = _key(path, code)
    if key and (cluster := _read(store / NAME, key, now)) is not None:
        return cluster

    from recipes.clusterfile import validation  # slow, since it imports pydantic

    cluster = validation.load(file, now=now)
    if key and store.is_dir() and key == _key(path, code):  # not if the file was edited meanwhile
        with suppress(BakeError, OSError):  # without a cache the next run parses the file again
            body = pickle.dumps((cluster, _signatures(cluster), now))
            atomic.write(store / NAME, _digest(key, body) + body, mode=0o600)
    return cluster


def _key(path: Path, code: str) -> bytes:
    """Return everything that the Cluster depends on, except for the files that the cluster file names.

    The key is empty if the cluster file cannot be read twice, for example if it is a pipe.
    """
    with suppress(OSError, ValueError):
        if path.is_file():
            environment = [sys.version, version("pydantic"), version("pyyaml"), os.geteuid()]
            return repr((path, stat_key(path.stat()), path.read_bytes(), code, environment)).encode()
    return b""


def _read(cache: Path, key: bytes, now: datetime) -> Cluster | None:
    with suppress(Exception):  # whatever is wrong with the cache, the cluster file can be parsed again
        content = cache.read_bytes()
        digest = content[:32]
        body = content[32:]
        if digest == _digest(key, body):
            cluster, signatures, written = _Unpickler(io.BytesIO(body)).load()
            # A valid cluster stays valid as time passes: an installBy that was not too far ahead comes closer.
            if isinstance(cluster, Cluster) and _signatures(cluster) == signatures and written <= now:
                return cluster
    return None


def _digest(key: bytes, body: bytes) -> bytes:
    """Return a digest that changes if the cache is damaged, or was written for another file or by other code."""
    return hashlib.sha256(hashlib.sha256(key).digest() + body).digest()


def _signatures(cluster: Cluster) -> list[tuple[int, ...]]:
    return [stat_key(path.stat()) for path in cluster.files]


class _Unpickler(pickle.Unpickler):
    """Creates only objects that a Cluster consists of: pickle can call any function."""

    def find_class(self, module: str, name: str) -> Any:
        part = super().find_class(module, name) if module in _MODULES and "." not in name else None
        if not isinstance(part, type):
            raise pickle.UnpicklingError(f"{module}.{name} is not part of a cluster")
        return part
