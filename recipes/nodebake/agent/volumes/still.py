"""Give a reader a still image of volumes, on their node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol.claims import Kind
from nodebake.protocol.errors import AgentError

from ..host.system import System
from .directory import Directory


@dataclass(frozen=True)
class Volume:
    """A volume to read.

    Attributes:
        name: The name of the PersistentVolume.
        directory: Its directory.
        fingerprint: Reading.fingerprint of the last copy if that copy is consistent, or "".
        memo: Reading.memo of the last copy, or "".
        bound_at: LocalVolume.bound_at.
    """

    name: str
    directory: Directory
    fingerprint: str
    memo: str
    bound_at: int


@dataclass(frozen=True)
class Image:
    """The files of a volume, or of its clone.

    Attributes:
        volume: The volume.
        path: The directory with the files.
        excluded: The names at the top of `path` that are not the application's data.
        restic_options: Options for `restic backup`.
        size: Bytes on the disk, without holes.
    """

    volume: Volume
    path: Path
    excluded: tuple[str, ...]
    restic_options: tuple[str, ...]
    size: int


@dataclass(frozen=True)
class Reading:
    """The result for a volume.

    Attributes:
        result: The reader's result, or "" if nothing has changed since the last copy.
        kind: The source of the files.
        size: Bytes on the disk, without holes.
        is_empty: The volume has only directories.
        fingerprint: The fingerprint of the files that were read, or "" unless they were consistent.
        memo: The facts that the next copy needs.
        doubt: For LIVE_FILES, the cause and the remedies.
    """

    result: str
    kind: Kind
    size: int
    is_empty: bool
    fingerprint: str
    memo: str
    doubt: str


def read_all(
    system: System, volumes: Sequence[Volume], pause_s: float, read: Callable[[Image], str]
) -> list[Reading | AgentError]:
    """Call `read` with an image of each volume that has changed, and return one result for each volume."""
    raise NotImplementedError


def fingerprint(directory: Path) -> str:
    """Return a digest of the names, sizes and times of a directory's files, or "" if they cannot be listed."""
    raise NotImplementedError
