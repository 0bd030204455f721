"""The operator's files that may be secret, and their copies in the secret store."""

import base64
import io
import os
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol


class NamedFile(NamedTuple):
    """One use of a file by the cluster file.

    Attributes:
        setting: The key, together with whoever gets the content through it, such as a host or a Helm release.
        name: The path relative to the cluster file, which is the same in each clone.
        path: The absolute path. It is a StoredPath if this host lacks the file.
        secret: Describes the content if that is known to be secret.
        is_in_directory: Whether the cluster file names only a directory, so that the file could be missing unnoticed.
    """

    setting: str
    name: str
    path: Path
    secret: str = ""
    is_in_directory: bool = False


@dataclass(frozen=True)
class StoredFile:
    """The secret store's record of one file.

    Attributes:
        settings: The only settings that get the content. Empty after the file was removed.
        content: In base64.
        version: When the content was stored, in nanoseconds since 1970.
        replaced: SHA-256 (hex) of each content that was replaced or removed.
        is_in_directory: See NamedFile.
    """

    settings: list[str] = field(default_factory=list)
    content: str = field(default="", repr=False)
    version: int = 0
    replaced: list[str] = field(default_factory=list, repr=False)
    is_in_directory: bool = False

    @property
    def data(self) -> bytes:
        return base64.b64decode(self.content)


class StoredFiles(Protocol):
    def __call__(self, *, are_needed: bool) -> Mapping[str, StoredFile]:
        """Return the files by name. If the store does not open, raise BakeError only if they are needed."""


class StoredPath(Path):
    """The path of a missing file, which reads the store's copy. The copy is never written to the disk.

    Another setting that names the same path gets an ordinary Path, and therefore finds no file.
    """

    def __init__(self, path: Path, stored: StoredFile) -> None:
        super().__init__(path)
        self.stored = stored

    def __reduce__(self) -> tuple[Any, ...]:
        return StoredPath, (Path(self), self.stored)

    def with_segments(self, *segments: str | os.PathLike[str]) -> Any:
        return Path(*segments)

    def open(self, *_: Any, **__: Any) -> Any:
        return io.BytesIO(self.stored.data)

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        fields = (stat.S_IFREG | 0o444, 0, 0, 1, 0, 0, len(self.stored.data), 0, 0, 0)
        return os.stat_result(fields, {"st_mtime_ns": self.stored.version})
