"""Keep the limits of the volumes that this node's pods use equal to the sizes of their PersistentVolumes."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import volume_sizes

from ...host.system import System
from ...kube.as_node import connect_as_node
from ...kube.client import ApiError
from ...kube.resources import VOLUMES
from ...volumes import scan
from ...volumes.directory import BusyError, Directory, LocalVolume
from ...volumes.space_report import Usage
from .. import containers
from ..cloner import freezer
from . import projects, xfs

log = logging.getLogger(__name__)

_PAUSE_S = 0.5
_CHECK_S = 5
_ASK_S = 60  # a node may not watch PersistentVolumes. It asks at each check only for one that is nearly full
_RETRY_S = 300
_RETRY_FACTOR = 1000  # times the duration of an attempt, which lists all files, and keeps restores away
_NEW_S = 600  # a pod can exceed its new claim before the first check
_LONGEST_PAUSE_S = 10


@dataclass
class _Claim:
    """NAMESPACE/CLAIM with its volume. `size` is the result of volume_sizes.limit_of(), or None while it is unknown."""

    name: str
    volume: LocalVolume
    size: int | None = None
    ask_at: float = 0
    retry_at: float = 0


class Limiter:
    """Sets and raises limits.

    Args:
        system: This machine.
        volumes: Returns NAMESPACE/CLAIM -> volume, for the claims of this node's pods.

    Attributes:
        usages: The state of each of these claims whose file system has quotas. Other threads may read it.
    """

    def __init__(self, system: System, volumes: Callable[[], Mapping[str, LocalVolume]]) -> None:
        self._system = system
        self._volumes = volumes
        self._claims: dict[tuple[str, LocalVolume], _Claim] = {}
        self._due = 0.0
        self.usages: list[Usage] = []

    def reconcile(self) -> float:
        """Check the volumes if that is due, or if a pod needs another one. Return the seconds until the next call."""
        volumes = self._volumes().items()
        if volumes != self._claims.keys() or time.monotonic() > self._due:
            self._claims = {pair: self._claims.get(pair) or _Claim(*pair) for pair in sorted(volumes)}
            usages = []
            for claim in self._claims.values():
                with suppress(OSError):  # volume_watch.py reports a volume that is held or lost
                    directory = Directory(self._system, claim.volume.path)
                    if projects.is_possible(directory):
                        usages.append(self._check(claim, directory))
            self.usages = usages
            self._due = time.monotonic() + _CHECK_S
        return _PAUSE_S

    def _check(self, claim: _Claim, directory: Directory) -> Usage:
        with scan.opened(directory.path) as top:
            if time.monotonic() >= claim.ask_at or _usage(claim.name, top).is_nearly_full:
                self._ask(claim)
            project = projects.read(top)
            if claim.size not in (None, project.size if project else 0) and time.monotonic() >= claim.retry_at:
                began_at = time.monotonic()
                try:
                    with suppress(BusyError), directory.locked():
                        self._resize(claim.volume, directory, claim.size or 0)
                except (AgentError, OSError) as error:
                    log.warning("cannot limit the claim %s: %s", claim.name, error)
                    claim.retry_at = began_at + max(_RETRY_S, _RETRY_FACTOR * (time.monotonic() - began_at))
            return _usage(claim.name, top)

    def _ask(self, claim: _Claim) -> None:
        try:
            with connect_as_node(self._system) as connection:
                response = connection.exchange("GET", f"{VOLUMES}/{claim.volume.name}?resourceVersion=0")
            claim.size = volume_sizes.limit_of(json.loads(response.checked()))
            claim.ask_at = time.monotonic() + _ASK_S
        except (OSError, ApiError, ValueError) as error:  # `nodebake status` reports an API that does not answer
            log.debug("cannot read the size of the claim %s: %s", claim.name, error)

    def _resize(self, volume: LocalVolume, directory: Directory, size: int) -> None:
        """Set a limit, unless the data already exceeds it. Such data would otherwise stop its application at once."""
        with scan.opened(directory.path) as top:  # a restore may have replaced the tree until the lock was taken
            project = projects.read(top)
            is_new = project is None and time.time() - volume.bound_at < _NEW_S and not directory.was_held
            project = project or projects.create(top, partial(self._paused, directory))
            quota = xfs.quota(top, project.id)
            limit = size if is_new or quota.used <= size or 0 < quota.limit <= size else 0
            xfs.set_limit(top, project.id, limit)
            projects.Project(project.id, size).store(top)
        log.info("the volume %s now has %s", volume.path, f"a limit of {limit} bytes" if limit else "no limit")

    def _paused(self, directory: Directory, expected_s: float) -> AbstractContextManager[freezer.Pause]:
        writers = containers.writing_to(self._system, [directory.path])
        seconds = min([_LONGEST_PAUSE_S, *map(containers.tolerated_s, containers.pods_of(self._system, writers))])
        if 2 * expected_s > seconds:
            raise AgentError(f"its files take too long for the pause of {seconds:.1f} s that its pods may get")
        return freezer.paused(self._system, [writer.cgroup for writer in writers], seconds)


def _usage(claim: str, top: int) -> Usage:
    project = projects.read(top)
    quota = xfs.quota(top, project.id) if project else xfs.Quota()
    return Usage(claim, quota.used, quota.limit)
