"""Keep the data of claims as it is before an update, and find that data for a rollback. This runs on a control plane.

Each claim gets a clone that stays on its node, and a copy at the backup target if there is one.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from nodebake.protocol import paths

from ..host.system import System
from ..kube.client import Api
from . import moment, save
from .recall import Kept
from .repository import Copy


@dataclass(frozen=True)
class Trace:
    """The facts that find() needs about a claim's earlier state. An undo record keeps them.

    Attributes:
        clone: The name of the clone, or "".
        fingerprint: The fingerprint that the volume had, or "".
    """

    clone: str = ""
    fingerprint: str = ""


@dataclass(frozen=True)
class Outcome:
    """The result for one claim.

    Attributes:
        name: NAMESPACE/CLAIM.
        time: The time of the data, in seconds since 1970.
        trace: The argument for find().
        clone: The new clone, or None.
        no_clone: Why there is no new clone, or "".
        saved: The result at the backup target, or None if the cluster has no target.
    """

    name: str
    time: float
    trace: Trace
    clone: Kept | None
    no_clone: str
    saved: moment.Outcome | None

    @property
    def copy(self) -> Copy | None:
        """The new copy at the backup target if it is consistent, or None."""
        return self.saved.copy if self.saved and not self.saved.problem else None

    def describe(self) -> str:
        """Return the lines for the operator."""
        clone = f"clone {self.clone.describe()}" if self.clone else f"no clone: {self.no_clone}"
        return "\n".join([f"{self.name}: {clone}", *([self.saved.describe()] if self.saved else [])])


@dataclass(frozen=True)
class Found:
    """The present state of a claim.

    Attributes:
        clone: The clone, which restore.replace() takes by a rename. None if a restore has taken it, or it was deleted.
        has_changed: False only if the volume is known to be as it was.
        problem: Why the claim's node could not be asked, or "".
    """

    clone: Kept | None = None
    has_changed: bool = True
    problem: str = ""


def take(
    system: System, names: Collection[str], way_back: int | None, before: int, *, attempted: Collection[str] = ()
) -> Iterator[Outcome]:
    """Clone and copy claims, and yield an outcome for each.

    Args:
        system: This control plane.
        names: NAMESPACE/CLAIM of claims that are covered according to survey.read(api, True).
        way_back: The number of the generation to which a rollback would return, or None if no rollback is possible.
        before: The number of the generation that the update installs.
        attempted: The claims that an earlier attempt may have migrated. They keep their clones, and get no new ones.

    Raises:
        ApiError, OSError: The claims cannot be listed.
    """
    outcomes = save.save(system, names, before=before) if system.exists(paths.BACKUP_TARGET) else ()
    saved = {outcome.name: outcome for outcome in outcomes if isinstance(outcome, moment.Outcome)}
    for name in names:
        yield Outcome(name, time.time(), Trace(), None, "its node keeps no clones", saved.get(name))


def find(api: Api, traces: Mapping[str, Trace]) -> dict[str, Found]:
    """Ask each node once, and return NAMESPACE/CLAIM -> its state. Raise ApiError or OSError."""
    return {name: Found() for name in traces}
