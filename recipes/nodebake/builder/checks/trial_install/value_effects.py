"""Find out which values change nothing in a chart's objects, with few runs of Helm."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

KeyPath = tuple[str, ...]
Render = Callable[[str], str]  # one more YAML document of values -> Helm's output, or "" if Helm fails

_MARKER: Final = "nodebake{}probe"


def without_effect(paths: Sequence[KeyPath], output: str, render: Render) -> set[KeyPath]:
    """Return the keys without which the rendering is the same, apart from lines that always differ.

    Args:
        paths: The keys to try. No key is below another.
        output: The rendering with all values.
        render: Must return its earlier result if it gets the same document again.
    """
    if not paths:
        return set()
    trial = _Trial(output, render)
    if trial.is_same_without(paths):
        return set(paths)
    trial.find_varying_lines(paths)
    if trial.is_same_without(paths):
        return set(paths)
    copied = trial.copied_keys(paths)
    candidates = [path for path in paths if path not in copied]
    while True:
        ignored = _search(candidates, trial)
        # A line with the time may have changed during the search, and made keys seem to have an effect.
        if len(ignored) == len(candidates) or not trial.find_varying_lines(paths):
            return ignored


def _search(paths: Sequence[KeyPath], trial: _Trial) -> set[KeyPath]:
    """Remove keys in groups, which grow while they have no effect. If all keys have one, each costs one rendering."""
    ignored: set[KeyPath] = set()
    size = len(paths)
    while group := paths[:size]:
        if trial.is_same_without(group):
            ignored.update(group)
            paths = paths[size:]
            size *= 2
        elif len(group) == 1:
            paths = paths[1:]
        else:
            size = len(group) // 2
    return ignored


class _Trial:
    """Compares renderings with the one that has all values."""

    def __init__(self, output: str, render: Render) -> None:
        self._lines = output.splitlines()
        self._render = render
        self._varying: set[int] = set()  # numbers of the lines with random values or the time
        self._repetitions = 0

    def is_same_without(self, paths: Sequence[KeyPath]) -> bool:
        changed = self._changed_lines(_document(dict.fromkeys(paths)))
        return changed is not None and changed <= self._varying

    def find_varying_lines(self, paths: Sequence[KeyPath]) -> bool:
        """Render with unchanged values, and return whether further lines differ.

        Args:
            paths: All keys that are tried. An earlier build's rendering for other keys could show an earlier time.
        """
        self._repetitions += 1
        changed = self._changed_lines(f"{{}} # {self._repetitions} {json.dumps(paths)}") or set()
        has_more = not changed <= self._varying
        self._varying |= changed
        return has_more

    def copied_keys(self, paths: Sequence[KeyPath]) -> set[KeyPath]:
        """Return the keys whose values the chart copies, as with `toYaml`. One rendering finds them all."""
        markers = {path: _MARKER.format(number) for number, path in enumerate(paths)}
        printed = set(re.findall(_MARKER.format(r"\d+"), self._render(_document(markers))))
        return {path for path, marker in markers.items() if marker in printed}

    def _changed_lines(self, document: str) -> set[int] | None:
        """Return the numbers of the lines that differ with these values, or None if the number of lines differs."""
        lines = self._render(document).splitlines()
        if len(lines) != len(self._lines):
            return None
        return {number for number, line in enumerate(lines) if line != self._lines[number]}


def _document(values: Mapping[KeyPath, str | None]) -> str:
    """Return a document that sets these keys. None removes a key."""
    document: dict[str, Any] = {}
    for (*parents, name), value in values.items():
        mapping = document
        for parent in parents:
            mapping = mapping.setdefault(parent, {})
        mapping[name] = value
    return json.dumps(document)
