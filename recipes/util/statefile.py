"""Store small values between builds, such as the source that each component came from."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from recipes.util import atomic
from recipes.util.errors import BakeError
from recipes.util.locks import locked


class StateFile:
    """A small JSON file: section -> key -> value.

    Sources are chosen once for each cluster and then remembered here. Later builds therefore produce the same bytes,
    even if another source is reachable by then.

    Two builds can use the file at the same time. It is read again for each access, and written atomically under a lock.
    Its mode is 0600.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    def get(self, section: str, key: str) -> Any | None:
        """Return a stored JSON value, or None.

        Raises:
            BakeError: The file is damaged.
        """
        return self._read().get(section, {}).get(key)

    def remember(self, section: str, key: str, value: Any) -> None:
        if self.get(section, key) == value:
            return
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with locked(self.path.with_name(f".{self.path.name}.lock")):
            sections = self._read()
            sections.setdefault(section, {})[key] = value
            text = json.dumps(sections, indent=1, sort_keys=True)
            atomic.write(self.path, text.encode() + b"\n", mode=0o600)

    def _read(self) -> dict[str, dict[str, Any]]:
        try:
            sections = json.loads(self.path.read_bytes())
            if isinstance(sections, dict) and all(isinstance(section, dict) for section in sections.values()):
                return sections
        except FileNotFoundError:
            return {}
        except ValueError:
            pass
        raise BakeError(
            "cannot read the choices of earlier builds: the file is damaged",
            where=self.path,
            remedy="restore the file from a backup. If you remove it instead, the next build chooses again, "
            "and payloads may differ from those of installed machines",
        )
