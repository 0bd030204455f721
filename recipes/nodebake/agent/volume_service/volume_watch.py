"""Check the local volumes that this node's pods need: release the new ones, and report those whose data is gone.

A node may read only the claims and volumes of its own pods. So it notices a lost volume as soon as a pod needs it.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import NamedTuple
from urllib.parse import quote, urlencode

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.files import write_atomic
from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError, Connection
from ..volumes import set_aside, swap
from ..volumes.directory import EXISTING, BusyError, Directory, LocalVolume

log = logging.getLogger(__name__)

_PAUSE_S = 2
_RETRY_S = 10
_IDLE_S = 300


class _Use(NamedTuple):
    """A pod's need for the claim NAMESPACE/CLAIM. `is_ephemeral`: the pod declares an ephemeral volume."""

    pod_uid: str
    claim: str
    is_ephemeral: bool


def problems(system: System) -> list[str]:
    """Return one line for each lost volume. They decide no rollback, because no generation brings the data back."""
    return (system.text(paths.LOST_VOLUMES) or "").splitlines()


class Watcher:
    """Checks the volumes whenever the kubelet adds or removes a pod, and often while a volume is lost.

    Args:
        system: This machine.
        node: The name of its Node.
        on_change: Called after the result of problems() has changed.

    Attributes:
        awaited: The directories of the lost volumes that pods wait for. Other threads may read it.
        used: NAMESPACE/CLAIM -> volume, for the claims of the pods. Other threads may read it.
    """

    def __init__(self, system: System, node: str, on_change: Callable[[], object]) -> None:
        self._on_change = on_change
        self._system = system
        self._node = node
        self._pods_changed_at = 0
        self._due = 0.0
        self._volumes: dict[_Use, LocalVolume | None] = {}
        self.awaited: set[str] = set()
        self.used: dict[str, LocalVolume] = {}

    def reconcile(self) -> float:
        """Check the volumes if necessary, and return the seconds until the next call."""
        try:
            if not self._system.exists(paths.VOLUMES_WATCHED):
                write_atomic(self._system.path(paths.VOLUMES_WATCHED), str(time.monotonic()))
            changed_at = self._system.path(f"{paths.KUBELET_DATA}/pods").stat().st_mtime_ns
            if changed_at != self._pods_changed_at or time.monotonic() > self._due:
                self._pods_changed_at = changed_at
                self._due = time.monotonic() + _RETRY_S
                if self._check():
                    self._due = time.monotonic() + _IDLE_S
        except (OSError, ApiError, ValueError) as error:  # `nodebake status` reports an API that does not answer
            log.debug("cannot check the volumes of this node's pods: %s", error)
        return _PAUSE_S

    def _check(self) -> bool:
        """Write the problems. Return True if all volumes are known and in place."""
        query = urlencode({"fieldSelector": f"spec.nodeName={self._node}", "resourceVersion": "0"})
        with connect_as_node(self._system) as connection:
            response = connection.exchange("GET", f"/api/v1/pods?{query}", limit=None)
            clock_offset = parsedate_to_datetime(response.date).timestamp() - time.monotonic()
            uses = {use for pod in json.loads(response.checked())["items"] for use in _claims_of(pod)}
            self._volumes = {use: self._volumes[use] for use in uses if use in self._volumes}
            for use in uses - set(self._volumes):
                with suppress(ApiError, LookupError):  # the claim is missing or not bound yet
                    self._volumes[use] = self._look_up(connection, use)
        volumes = {use.claim: volume for use, volume in self._volumes.items() if volume}
        now = clock_offset + time.monotonic()
        checked = ((claim, self._problem(claim, volumes[claim], now)) for claim in sorted(volumes))
        lost = {claim: line for claim, line in checked if line}
        self.awaited = {volumes[claim].path for claim in lost}
        self.used = volumes
        lines = list(lost.values())
        if "".join(lines) != (self._system.text(paths.LOST_VOLUMES) or ""):
            write_atomic(self._system.path(paths.LOST_VOLUMES), "".join(lines), mode=0o644)
            self._on_change()
        return not lines and uses == set(self._volumes)

    def _look_up(self, connection: Connection, use: _Use) -> LocalVolume | None:
        """Return a claim's volume if it is on this node. Raise ApiError or LookupError unless the claim is bound."""
        namespace, _, name = use.claim.partition("/")
        claim = _get_bound(connection, f"namespaces/{namespace}/persistentvolumeclaims/{name}")
        volume = LocalVolume.of(_get_bound(connection, f"persistentvolumes/{claim['spec']['volumeName']}"))
        # A tenant can send a pod to any node. There, the path of its volume may belong to somebody else.
        if volume is None or volume.node != self._node:
            return None
        # The owner alone proves nothing: a StatefulSet also gives a claim to its pod in order to delete both.
        owners = [owner["uid"] for owner in claim["metadata"].get("ownerReferences", ())]
        try:
            set_aside.remember(self._system, volume.path)
            is_ephemeral = use.is_ephemeral and use.pod_uid in owners
            set_aside.prepare_teardown(self._system, volume.path, is_ephemeral=is_ephemeral)
        except (AgentError, OSError) as error:  # a full disk must not keep pods from their volumes
            log.warning("cannot record the volume %s: %s", volume.path, error)
        return volume

    def _problem(self, claim: str, volume: LocalVolume, now: float) -> str:
        """Review a volume, and return a line if pods cannot have it."""
        try:
            directory = Directory(self._system, volume.path)
            if directory.is_lost(volume.bound_at):
                with suppress(BusyError), directory.locked():
                    directory.review(volume.bound_at, now)
            elif volume.is_declared:
                with suppress(BusyError), directory.locked():
                    directory.record(volume.bound_at)
            if directory.is_inherited:
                return (
                    f"the volume of the claim {claim} has the data of an earlier installation. Run `nodebake restore"
                    f" site`, or use the data as it is: kubectl nodebake restore {claim} --copy {EXISTING}\n"
                )
            if swap.is_unfinished(directory, volume.bound_at):
                return (
                    f"the pods of the claim {claim} wait for a restore that is not finished. To see the command that"
                    " finishes it, run `kubectl nodebake status --cluster`."
                    f" To give up: kubectl nodebake restore {claim} --cancel\n"
                )
            if directory.is_lost(volume.bound_at):
                return f"the data of the claim {claim} is gone. Run: kubectl nodebake restore machine {self._node}\n"
        except OSError as error:  # the volumes on other disks must still be released
            log.warning("cannot check the volume %s: %s", volume.path, error)
        return ""


def _claims_of(pod: Json) -> list[_Use]:
    """Return each claim that the pod still needs."""
    metadata = pod["metadata"]
    if pod["status"].get("phase") in ("Succeeded", "Failed") or "deletionTimestamp" in metadata:
        return []
    uses = []
    for volume in pod["spec"].get("volumes", ()):
        if "persistentVolumeClaim" in volume:
            name = volume["persistentVolumeClaim"]["claimName"]
        elif "ephemeral" in volume:
            name = f"{metadata['name']}-{volume['name']}"
        else:
            continue
        uses.append(_Use(metadata["uid"], f"{metadata['namespace']}/{name}", "ephemeral" in volume))
    return uses


def _get_bound(connection: Connection, path: str) -> Json:
    """Return a claim or a PersistentVolume. Raise ApiError or LookupError unless it is bound."""
    item = dict(json.loads(connection.exchange("GET", f"/api/v1/{quote(path)}").checked()))
    if item["status"]["phase"] != "Bound":
        raise LookupError(path)
    return item
