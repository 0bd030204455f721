"""Read a file with Kubernetes manifests or Helm values as kubectl and Helm do, and report errors with their places."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

import yaml

from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.portable_yaml import LOADER
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.kubernetes.kubeyaml import Malformed, Parsed, parse


@dataclass(frozen=True, slots=True)
class Manifest:
    """One object as the API server would receive it.

    Attributes:
        where: The line where the object begins, or its release and template.
        release: NAMESPACE/NAME if the object comes from a chart.
    """

    content: Any
    where: Location | str
    release: str = ""

    @property
    def is_hook(self) -> bool:
        annotations = self.content["metadata"].get("annotations")
        return bool(self.release) and isinstance(annotations, dict) and "helm.sh/hook" in annotations

    @property
    def origin(self) -> Path | str:
        """The object's file or release."""
        return self.where.file if isinstance(self.where, Location) else self.release


def read(file: Path) -> tuple[list[Manifest], list[BakeWarning]]:
    """Return the objects in a file, with Lists resolved into their items, and warnings about repeated keys.

    Raises:
        BakeError: kubectl could not read the file, or would lose one of its objects.
    """
    parsed = _parse(file, text_files.read(file, "the manifest"), resolves_lists=True)
    _check_losses(file, parsed)
    warnings = []
    for key, line, column in parsed.repeated_keys:
        location = Location(file, line + 1, column + 1)
        text = f"{location}: the key {key} is repeated; like kubectl, Nodebake uses the last value"
        warnings.append(BakeWarning(Kind.REPEATED_KEY, text))
    return [Manifest(item, Location(file, line + 1)) for line, item in parsed.objects], warnings


def _check_losses(file: Path, parsed: Parsed) -> None:
    """Raise BakeError for a manifest from which kubectl would drop an object without an error."""
    if parsed.mistaken_lists:
        raise BakeError(
            "cannot read this object: its field `items` makes it count as a List",
            where=Location(file, parsed.mistaken_lists[0] + 1),
            remedy="put the object among the items of a document with apiVersion: v1 and kind: List",
        )
    repeated = [(line, key) for key, line, column in parsed.repeated_keys if column == 0]
    if {key for _, key in repeated} >= {"kind", "metadata"}:  # as after `kubectl get -o yaml >> FILE`
        raise BakeError(
            "cannot read the manifest: a second object begins in the same document, and would replace the first",
            where=Location(file, min(repeated)[0] + 1),
            remedy="put a line with --- between the objects",
        )


def read_values(file: Path) -> str:
    """Return the text of a values file. Raise BakeError if Helm could not read it, or if it exceeds a limit."""
    return _checked_values(file, text_files.read(file, "the values file"))


@lru_cache(maxsize=64)  # a build reads each values file many times
def _checked_values(file: Path, text: str) -> str:
    for line, values in _parse(file, text, resolves_lists=False).objects:
        if not isinstance(values, dict | None):
            problem = "cannot read the values file: a document is not a mapping"
            raise text_files.syntax_error(problem, Location(file, line + 1), text, "write lines of the form key: value")
    return text


def _parse(file: Path, text: str, *, resolves_lists: bool) -> Parsed:
    try:
        parsed = parse(text, resolves_lists=resolves_lists)
    except Malformed as error:
        location = Location(file, error.line + 1, error.column + 1)
        problem = f"cannot read this YAML: {error.problem}"
        raise text_files.syntax_error(problem, location, text, "correct the file") from error
    for key, line, column in parsed.unprintable_keys:
        problem = f"cannot read this YAML: a key contains {text_files.describe(text_files.first_invisible(key))}"
        remedy = "remove the character, and indent with ordinary spaces. If the key needs it, write the key in quotes"
        raise BakeError(problem, where=Location(file, line + 1, column + 1), remedy=remedy)
    return parsed


def locate(manifest: Manifest, path: Sequence[str | int]) -> Location | str:
    """Return the line and column of a field's value, or else the object's place, as for a chart or a merge key.

    Args:
        path: The keys and list indexes that lead to the field.
    """
    where = manifest.where
    if isinstance(where, Location) and where.line:
        with suppress(BakeError, AttributeError, LookupError, StopIteration, TypeError, ValueError, yaml.YAMLError):
            text = text_files.read(where.file, "the manifest").split("\n", where.line - 1)[-1]
            node = next(yaml.compose_all(text, Loader=LOADER))
            for step in path:
                children = node.value if isinstance(step, int) else {key.value: value for key, value in node.value}
                node = children[step]
            return Location(where.file, where.line + node.start_mark.line, node.start_mark.column + 1)
    return where
