"""Read which machine this is from its node files. No other module of the agent parses node.json or *.env."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated, Literal, NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.machine.restarts import ENVIRONMENT_FILES
from nodebake.protocol.typed_json import APPLY_AGAIN, Key, Reader, UnreadableRecord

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


class _NodeJson(NamedTuple):
    node: str = ""
    role: str = ""
    cluster: str = ""
    cluster_id: Annotated[str, Key("clusterId")] = ""
    arch: str = ""
    generated: str = ""
    install_by: Annotated[str | None, Key("installBy")] = None
    release: str = ""


_NODE_JSON = Reader(_NodeJson, paths.NODE_JSON, APPLY_AGAIN)


def identity(system: System) -> Machine:
    """Return the machine's identity from node.json. If that file is missing or damaged, use node.env."""
    stored = _read(system)
    variables = environment(system)
    generation = generations.running(system)
    return Machine(
        node=stored.node or variables.get("NODE_NAME", ""),
        role=stored.role or variables.get("ROLE", ""),
        cluster=stored.cluster or variables.get("CLUSTER_NAME", ""),
        cluster_id=stored.cluster_id,
        arch=stored.arch or variables.get("ARCH", ""),
        generated=parse_time(stored.generated or variables.get("GENERATED")),
        install_by=parse_time(stored.install_by or variables.get("INSTALL_BY")),
        generation=generation.number if generation else None,
    )


def release(system: System) -> str:
    """Return the name of the machine's payload, or "" if node.json is missing or damaged."""
    return _read(system).release


def _read(system: System) -> _NodeJson:
    try:
        return system.load(paths.NODE_JSON, _NODE_JSON) or _NodeJson()
    except UnreadableRecord:  # status and `nodebake apply` have to work, so that the machine can be repaired
        return _NodeJson()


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


def validity(system: System, kind: Literal["KUBELET", "LEAF"]) -> timedelta:
    """Return a lifetime from `certificates.validity`, or zero. Only workers have KUBELET, and only they lack LEAF."""
    days = environment(system).get(f"{kind}_VALIDITY_DAYS", "")
    return timedelta(days=int(days) if days.isdecimal() else 0)


def parse_time(text: object) -> datetime | None:
    """Parse a time in ISO 8601. A time without a time zone is UTC. Return None if the text is not valid."""
    try:
        time = datetime.fromisoformat(str(text))
    except ValueError:
        return None
    return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
