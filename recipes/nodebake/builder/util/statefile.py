"""Store small values between builds, such as the source that each component came from."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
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

    Args:
        path: The file. It is created when the first value is stored.
        mode: Permissions of the file.
    """

    def __init__(self, path: Path, *, mode: int = 0o600) -> None:
        self.path = path
        self._mode = mode

    def get(self, section: str, key: str) -> Any | None:
        """Return a stored JSON value, or None.

        Raises:
            BakeError: The file is damaged or cannot be read.
        """
        return self.section(section).get(key)

    def section(self, name: str) -> dict[str, Any]:
        """Return all values of a section by key. The errors are those of get()."""
        return self.read().get(name, {})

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
            sections = self.read()
            yield sections
            text = json.dumps(sections, indent=1, sort_keys=True)
            atomic.write(self.path, text.encode() + b"\n", mode=self._mode)

    def read(self) -> dict[str, dict[str, Any]]:
        """Return all sections by name. The errors are those of get()."""
        try:
            return _SECTIONS.parse(self.path.read_bytes())
        except UnreadableRecord as error:
            problem = f"{error.problem}. The file is damaged, or has a merge conflict"
            raise BakeError(problem, where=self.path, remedy=error.remedy) from error
        except (FileNotFoundError, NotADirectoryError):
            return {}
        except OSError as error:
            raise BakeError(
                f"cannot read the choices of earlier builds: {error.strerror}",
                where=self.path,
                remedy="correct the owner or the permissions of the file",
            ) from error
