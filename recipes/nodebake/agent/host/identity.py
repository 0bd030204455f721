"""Read which machine this is from its node files. No other module of the agent parses node.json or *.env."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from nodebake.protocol import paths
from nodebake.protocol.restarts import ENVIRONMENT_FILES

from . import generations
from .system import System


@dataclass(frozen=True)
class Machine:
    """The identity of a machine. Fields that the node files do not contain are "" or None."""

    node: str = ""
    role: str = ""
    cluster: str = ""
    cluster_id: str = ""
    arch: str = ""
    generated: datetime | None = None
    install_by: datetime | None = None
    generation: int | None = None


def identity(system: System) -> Machine:
    """Return the machine's identity from node.json. If that file is missing or damaged, use node.env."""
    fields = parse_object(system.text(paths.NODE_JSON))
    variables = environment(system)

    def value(key: str, variable: str) -> str:
        return str(fields.get(key, variables.get(variable, "")))

    generation = generations.running(system)
    return Machine(
        node=value("node", "NODE_NAME"),
        role=value("role", "ROLE"),
        cluster=value("cluster", "CLUSTER_NAME"),
        cluster_id=str(fields.get("clusterId", "")),
        arch=value("arch", "ARCH"),
        generated=parse_time(value("generated", "GENERATED")),
        install_by=parse_time(value("installBy", "INSTALL_BY")),
        generation=generation.number if generation else None,
    )


def release(system: System) -> str:
    """Return the name of the machine's payload, or "" if node.json is missing or damaged."""
    return str(parse_object(system.text(paths.NODE_JSON)).get("release", ""))


def environment(system: System) -> dict[str, str]:
    """Return the variables of node.env and settings.env, without those that are damaged."""
    variables = {}
    text = "\n".join(system.text(path) or "" for path in ENVIRONMENT_FILES)
    for name, value in re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE):
        try:
            variables[name] = " ".join(shlex.split(value))
        except ValueError:
            continue
    return variables


def parse_object(text: str | bytes | None) -> dict[str, Any]:
    """Parse a JSON object. Any other text gives an empty object."""
    try:
        value = json.loads(text or "{}")
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def parse_time(text: object) -> datetime | None:
    """Parse a time in ISO 8601. A time without a time zone is UTC. Return None if the text is not valid."""
    try:
        time = datetime.fromisoformat(str(text))
    except ValueError:
        return None
    return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
