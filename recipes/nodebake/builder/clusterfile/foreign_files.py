"""Recognize another installer's configuration, such as a Kubespray inventory or a talhelper file."""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

from nodebake.builder.util.errors import BakeError, Location

_TOP_LEVEL_KEY: Final = re.compile(r"^\[?([\w.-]+)[:\]]", re.MULTILINE)  # or a section of an INI file


def refuse(file: Path, text: str, own_keys: Collection[str]) -> None:
    """Raise BakeError if a file never names Nodebake's format, and at least half of its top-level keys are unknown.

    The text is not parsed, because such files have anchors or several documents, or are not YAML.
    """
    keys = set(_TOP_LEVEL_KEY.findall(text)) - {"apiVersion"}
    unknown = keys.difference(own_keys)
    if unknown and 2 * len(unknown) >= len(keys) and "nodebake/v" not in text and "base" not in keys:
        raise BakeError(
            "cannot read this file: it is not a cluster file of Nodebake",
            where=Location(file, 1, 1),
            remedy="Run doit new DIR. To translate another installer's settings, use the table in"
            " recipes/docs/comparison.md#migrate-from-another-installer.",
        )
