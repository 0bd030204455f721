"""Compute digests of everything that artifacts depend on, to decide whether an artifact has to be built again."""

import dataclasses
import hashlib
import json
from collections.abc import Iterable, Mapping
from datetime import date, timedelta
from functools import cache
from importlib.metadata import version
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path
from typing import Any

from nodebake.builder.util.installation import PACKAGE

LIBRARIES = (
    "cryptography",
    "deflate",
    "jinja2",
    "patchelf",
    "pycdlib",
    "pyyaml",
)  # their versions can change artifacts


def digest(inputs: Mapping[str, object]) -> str:
    """Return the SHA-256 (hex) of the inputs as JSON.

    Args:
        inputs: Name -> value. Values may be data classes, named tuples, paths, times, addresses, bytes and JSON types.
            Names of classes are not part of the JSON, so renaming one rebuilds nothing.
    """
    return hashlib.sha256(_encode(inputs).encode()).hexdigest()


def _as_json(value: object) -> Any:
    if isinstance(value, Path | IPv4Address | IPv4Network | IPv6Address | IPv6Network):
        return str(value)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, bytes):
        return hashlib.sha256(value).hexdigest()
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, timedelta):
        return value.total_seconds()
    raise TypeError(f"cannot write {type(value).__name__} as JSON")


_encode = json.JSONEncoder(default=_as_json, sort_keys=True, separators=(",", ":")).encode


def digest_of_files(paths: Iterable[Path], root: Path) -> str:
    """Return the SHA-256 (hex) of names below root, execute bits and contents."""
    total = hashlib.sha256()
    for path in sorted(paths):
        execute_bit = path.stat().st_mode & 0o100
        name = str(path).removeprefix(f"{root}/")  # relative_to() would take longer than hashing the file
        total.update(f"{name}\0{execute_bit}\0".encode())
        total.update(hashlib.sha256(path.read_bytes()).digest())
    return total.hexdigest()


def stamp(path: Path) -> tuple[str, int, int]:
    """Return path, size in bytes and modification time in ns, to identify a large or secret file without its content.

    A digest of a password would help to guess the password.
    """
    stat = path.stat()
    return str(path), stat.st_size, stat.st_mtime_ns


@cache  # a process keeps the code that it has loaded
def source_code() -> str:
    """Return the digest of the source code, data files and libraries that build the artifacts."""
    libraries = {name: version(name) for name in LIBRARIES}
    return digest({"files": digest_of_files(source_files(), PACKAGE), "libraries": libraries})


def source_files() -> set[Path]:
    """Return the modules and data files that build the artifacts.

    The lab only runs artifacts. Most of the agent is an input of the payloads alone, but the build host copies
    fetch.py into node files.
    """
    files = {*PACKAGE.rglob("*.py"), *PACKAGE.glob("builder/checks/*.yaml"), *PACKAGE.glob("builder/sources/*.yaml")}
    files.discard(PACKAGE / "dodo.py")  # only a wheel has it there, and must build the same bytes as a checkout
    files -= {*PACKAGE.glob("builder/lab/**/*.py"), *PACKAGE.glob("agent/**/*.py")}
    return files | {*PACKAGE.glob("agent/install/fetch.py")}
