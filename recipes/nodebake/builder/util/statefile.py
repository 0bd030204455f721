"""Store small values between builds, such as the source that each component came from."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.locks import locked
from nodebake.protocol.typed_json import Reader, UnreadableRecord

_SECTIONS = Reader(
    dict[str, dict[str, Any]],
    "the choices of earlier builds",
    "restore the file from version control or from a backup. If you remove it instead, "
    "the next build chooses again, and payloads may differ from those of installed machines",
)


class StateFile:
    """A small JSON file: section -> key -> value. Keys are sorted, so the same values give the same bytes.

    Two builds can use the file at the same time. It is read again for each access, and written atomically under a lock.
    Never change a value that a method has returned: all readers of the same content share it.

    Args:
        path: The file. It is created when the first value is stored.
        mode: Permissions of the file.
    """

    def __init__(self, path: Path, *, mode: int = 0o600) -> None:
        self.path = path
        self._mode = mode
        self._snapshot: bytes | None = None

    def snapshot(self) -> bytes:
        """Return the present content, for keep_reading(). The errors are those of get()."""
        if self._snapshot is not None:
            return self._snapshot
        try:
            return self.path.read_bytes()
        except FileNotFoundError, NotADirectoryError:
            return b"{}"
        except OSError as error:
            raise BakeError(
                f"cannot read the choices of earlier builds: {error.strerror}",
                where=self.path,
                remedy="correct the owner or the permissions of the file",
            ) from error

    def keep_reading(self, snapshot: bytes) -> None:
        """Ignore what other processes have written since a snapshot, until this object changes the file itself."""
        self._snapshot = snapshot

    def get(self, section: str, key: str) -> Any | None:
        """Return a stored JSON value, or None.

        Raises:
            BakeError: The file is damaged or cannot be read.
        """
        return self._sections().get(section, {}).get(key)

    def section(self, name: str) -> dict[str, Any]:
        """Return all values of a section by key. The errors are those of get()."""
        return dict(self._sections().get(name, {}))

    def remember(self, section: str, key: str, value: Any) -> None:
        if self.get(section, key) != value:
            self.update({section: {key: value}})

    def update(self, values: Mapping[str, Mapping[str, Any]]) -> None:
        """Store several values at once: section -> key -> value. Other values stay."""
        with self._editing() as sections:
            for section, entries in values.items():
                if entries:
                    sections.setdefault(section, {}).update(entries)

    def replace(self, values: Mapping[str, dict[str, Any]]) -> None:
        """Replace whole sections at once. Other sections stay."""
        if any(self.section(name) != entries for name, entries in values.items()):
            with self._editing() as sections:
                sections.update(values)

    @contextmanager
    def _editing(self) -> Iterator[dict[str, dict[str, Any]]]:
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with locked(self.path.parent):  # a file for this lock would appear in the operator's repository
            self._snapshot = None
            sections = self.read()
            yield sections
            text = json.dumps(sections, indent=1, sort_keys=True)
            atomic.write(self.path, text.encode() + b"\n", mode=self._mode)

    def read(self) -> dict[str, dict[str, Any]]:
        """Return all sections by name. The errors are those of get()."""
        return {name: dict(entries) for name, entries in self._sections().items()}

    def _sections(self) -> Mapping[str, Mapping[str, Any]]:
        try:
            return _parse(self.snapshot())
        except UnreadableRecord as error:
            problem = f"{error.problem}. The file is damaged, or has a merge conflict"
            raise BakeError(problem, where=self.path, remedy=error.remedy) from error


@lru_cache(maxsize=8)  # a build reads the lock file hundreds of times
def _parse(content: bytes) -> Mapping[str, Mapping[str, Any]]:
    return _SECTIONS.parse(content)
