"""Read the state of the cluster's objects, which nodebake-controller reports on each control plane."""

from __future__ import annotations

import hashlib
import json
import time
from dataclasses import dataclass, field

from ..host.system import System
from ..protocol import paths

_REPORT = "/run/nodebake-controller/status.json"
_SECONDS = 120  # maximum time for the controller to notice an artifact and apply its objects


@dataclass(frozen=True)
class Objects:
    """The controller's report, as text for administrators.

    state: "" until the controller has processed the installed artifact
    """

    state: str = ""
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def look(system: System) -> Objects:
    inventory = system.read(paths.INVENTORY)
    if inventory is None:
        return Objects()
    try:
        report = json.loads(system.text(_REPORT) or "{}")
        if report["artifact"] != hashlib.sha256(inventory).hexdigest():
            return Objects()
        return Objects(str(report["state"]), *([str(line) for line in report[key]] for key in ("problems", "warnings")))
    except (ValueError, LookupError, TypeError, RecursionError):
        return Objects()


def wait(system: System) -> Objects:
    """Wait until the controller has processed a new artifact. Return immediately on machines without a controller."""
    deadline = time.monotonic() + _SECONDS
    while not (reported := look(system)).state and system.exists(paths.INVENTORY):
        if time.monotonic() > deadline:
            return Objects("not applied yet. To see when they are: nodebake status")
        time.sleep(1)
    return reported
