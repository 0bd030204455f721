"""Read a file with Kubernetes manifests as kubectl does, and report errors with their places."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.portable_yaml import LOADER
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.kubeyaml import Malformed, parse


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
        BakeError: kubectl could not read the file.
    """
    try:
        data = file.read_bytes()
        text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise BakeError(
            f"cannot read the manifest: {error}",
            where=Location(file),
            remedy="correct extraObjects in the cluster file, or save the file as UTF-8",
        ) from error
    try:
        parsed = parse(text)
    except Malformed as error:
        location = Location(file, error.line + 1, error.column + 1)
        raise BakeError(f"cannot read this YAML: {error.problem}", where=location, remedy="correct the file") from error
    warnings = []
    for key, line, column in parsed.repeated_keys:
        location = Location(file, line + 1, column + 1)
        text = f"{location}: the key {key} is repeated; like kubectl, Nodebake uses the last value"
        warnings.append(BakeWarning(Kind.REPEATED_KEY, text))
    return [Manifest(item, Location(file, line + 1)) for line, item in parsed.objects], warnings


def locate(manifest: Manifest, path: Sequence[str | int]) -> Location | str:
    """Return the line and column of a field's value, or else the object's place, as for a chart or a merge key.

    Args:
        path: The keys and list indexes that lead to the field.
    """
    where = manifest.where
    if isinstance(where, Location) and where.line:
        with suppress(OSError, AttributeError, LookupError, StopIteration, TypeError, ValueError, yaml.YAMLError):
            text = where.file.read_text(encoding="utf-8-sig").split("\n", where.line - 1)[-1]
            node = next(yaml.compose_all(text, Loader=LOADER))
            for step in path:
                children = node.value if isinstance(step, int) else {key.value: value for key, value in node.value}
                node = children[step]
            return Location(where.file, where.line + node.start_mark.line, node.start_mark.column + 1)
    return where
