"""Apply upstream's settings from the cluster file to command lines and configuration files."""

import json
import re
from collections.abc import Mapping
from functools import lru_cache

import yaml

from nodebake.builder.model.settings import Flags, merge
from nodebake.builder.util import portable_yaml
from nodebake.builder.util.quoting import unit_argument

_FLAG = re.compile(r"^ +--([\w-]+)(?:=(\S*))?", re.MULTILINE)
# The cluster needs Nodebake's items in these lists, so the operator's items are added to them.
_ADDITIVE = ("controllers", "enable-admission-plugins", "feature-gates", "runtime-config")


def flags_of(unit: str) -> dict[str, str]:
    """Return name -> value of the flags in a unit that has one flag in each line. A flag without a value is "true"."""
    return {match[1]: "true" if match[2] is None else match[2] for match in _FLAG.finditer(unit)}


def effective_flags(defaults: Mapping[str, str], flags: Mapping[str, str]) -> dict[str, str]:
    """Return the operator's flags with the values that the program gets."""
    additive = defaults.keys() & _ADDITIVE
    return {name: f"{defaults[name]},{value}" if name in additive else value for name, value in flags.items()}


def with_flags(command: str, flags: Flags) -> str:
    """Return an Exec line of a unit with the operator's flags.

    Each flag occurs once. Programs treat repeated flags in different ways, and so do auditors' tools.

    Args:
        command: The line, with one flag in each continuation line.
        flags: The operator's flags.
    """
    extra = effective_flags(flags_of(command), dict(flags))
    lines = [line.removesuffix(" \\") for line in command.splitlines() if flags_of(line).keys().isdisjoint(extra)]
    lines += [f"    {unit_argument(f'--{name}={value}')}" for name, value in extra.items()]
    return " \\\n".join(lines) + "\n"


@lru_cache(maxsize=64)  # all machines of a pool have the same fields
def with_fields(configuration: str, fields: str) -> str:
    """Return a YAML document with the operator's fields merged into it.

    Args:
        configuration: The document.
        fields: A JSON object, or "" to return the document unchanged.
    """
    if not fields:
        return configuration
    base = yaml.load(configuration, Loader=portable_yaml.LOADER)  # noqa: S506 - LOADER is a safe loader
    return portable_yaml.document(merge(base, json.loads(fields))).decode()
