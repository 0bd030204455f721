"""Look for the traces of an earlier installation, and report them to controller/apply/first_start.py."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from dataclasses import replace

from nodebake.protocol import paths
from nodebake.protocol.backups.findings import Backups, Findings
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..etcd import backup_target, target_owner
from ..helpers.cluster_guard import KUBE_SYSTEM
from ..host import data_disks, generations
from ..host.identity import Machine
from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.client import MERGE, ApiError
from ..kube.resources import NODES
from ..volumes import set_aside
from ..volumes.directory import Directory, declared
from .cluster_objects import waiting

log = logging.getLogger(__name__)

_PAUSE_S = 2
_IDLE_S = 120  # a worker can join another new cluster


class Reporter:
    """Reports on this machine's Node. Only a new cluster needs the report.

    Args:
        system: This machine.
        machine: Its identity.
        on_change: Called after the result of waiting() has changed.
    """

    def __init__(self, system: System, machine: Machine, on_change: Callable[[], object]) -> None:
        self._system = system
        self._machine = machine
        self._on_change = on_change
        self._path = f"{NODES}/{machine.node}"
        self._reason = ""

    def reconcile(self) -> float:
        """Report if necessary, and return the seconds until the next call."""
        if self._machine.role == "control-plane":
            if (reason := waiting(self._system)) != self._reason:
                self._reason = reason
                self._on_change()
            if reason:
                self._report()
            return _PAUSE_S
        target = generations.record(self._system).target  # a worker cannot see whether the cluster waits
        if not data_disks.listed(self._system) or (target and target.sequence):
            return _IDLE_S
        return _IDLE_S if self._report() else _PAUSE_S

    def _report(self) -> bool:
        """Return whether the Node has the report."""
        try:
            reported = Findings.of(self._request("GET", self._path))
            # The disks are read only once, because this cluster's own volumes may follow.
            findings = reported or Findings(has_data=_has_data(self._system))
            if findings != reported:
                self._request("PATCH", self._path, findings.patch())
            if findings.backups == Backups.UNKNOWN and self._system.exists(paths.BACKUP_TARGET):
                self._request("PATCH", self._path, replace(findings, backups=self._read_target()).patch())
        except (OSError, AgentError, ApiError, ValueError) as error:  # the Node or the target may be missing so far
            log.debug("cannot look for an earlier installation: %s", error)
            return False
        return True

    def _read_target(self) -> Backups:
        installation = self._request("GET", KUBE_SYSTEM)["metadata"]["uid"]
        with backup_target.attached(self._system) as target:
            owner = target_owner.installation_of(target)
        return Backups.NONE if owner in ("", installation) else Backups.EARLIER

    def _request(self, method: str, path: str, patch: Json | None = None) -> Json:
        body = json.dumps(patch).encode() if patch else None
        with connect_as_node(self._system) as connection:
            return dict(json.loads(connection.exchange(method, path, body, {"Content-Type": MERGE}).checked()))


def _has_data(system: System) -> bool:
    """Return whether this machine has volumes that no pod of a new cluster can have written."""
    if any(Directory(system, path).is_inherited for path in declared(system)):
        return True
    provisioned = (path for parent in set_aside.claim_directories(system) for path in system.path(parent).glob("pvc-*"))
    return any(provisioned) or bool(set_aside.scan(system))
