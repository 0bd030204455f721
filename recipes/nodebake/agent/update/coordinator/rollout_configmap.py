"""Store the rollout in the ConfigMap kube-system/nodebake-update.

A write replaces only the version that was read, so two control planes never give assignments at the same time. The
admission policy own-objects.yaml lets only control planes write the ConfigMap.

An offer only covers the last rollout. That rollout stays in the ConfigMap, and returns unless the offer is confirmed.

A backup of etcd may contain a rollout that was running. Machines remember the highest sequence that they have seen, so
control planes abort that rollout after a restore, and workers ignore older orders to reboot or to roll back. If all
control planes have lost their disks, a new sequence is higher only because it follows the generation and the clock.
"""

from __future__ import annotations

import json
import logging
import re
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import API_PORT
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import CONFIG_MAP, ROLLOUT, Rollout, RolloutState

from ...host import generations, last_rollout
from ...host.system import System
from ...kube import masters
from ...kube.client import Api, ApiError, get_object
from ...kube.client_certificates import Identity, kubernetes_ca
from ...kube.resources import CONFIG_MAPS
from .. import progress
from . import transitions

log = logging.getLogger(__name__)

_SEQUENCES_PER_GENERATION = 10**10  # more than the seconds since 1970
_ADMISSION = re.compile("admission webhook|failed calling webhook|AdmissionPolicy")
_ADMISSION_REMEDY = (
    "No update or rollback can continue until you exempt Nodebake from that webhook or policy."
    f" Follow {paths.RUNBOOK}/roll-back.md"
)
_STORED = ROLLOUT.at(
    f"the rollout in the ConfigMap {CONFIG_MAP}",
    "Use a control plane with the newest Nodebake. If none can read the rollout, run: sudo nodebake update abort",
)
OBJECT_REFERENCE = {
    "apiVersion": "v1",
    "kind": "ConfigMap",
    "namespace": "kube-system",
    "name": CONFIG_MAP,
}  # for Events


class RolloutConfigMap:
    """The ConfigMap, for one thread at a time. Methods raise ApiError, UnreadableRecord or OSError.

    Args:
        folder: A folder in memory, for a short-lived client certificate.

    Attributes:
        api: Client for this control plane's API server, with the rights that a rollout needs. Another thread may
            use the client during write().
        confirmed: The last rollout that was not a mere offer, at the time of read().
    """

    def __init__(self, system: System, folder: Path) -> None:
        self._system = system
        authority = kubernetes_ca(system)
        identity = Identity(authority, folder / "client.pem", "nodebake:update")
        connect = partial(Api, f"https://127.0.0.1:{API_PORT}", authority.certificate, identity, timeout=15)
        self.api = connect()
        self._writer = connect()
        self._metadata: Json = {}  # of the last read or write, with the resourceVersion
        self._highest_sequence = 0
        self.confirmed: Rollout | None = None

    def read(self) -> Rollout | None:
        """Return the stored rollout, or None if there is none. An old copy of a rollout is aborted first."""
        while True:
            # The sequence is read before the ConfigMap, so a lower one in the ConfigMap cannot be a race.
            self._highest_sequence = max(self._highest_sequence, progress.highest_sequence(self._system))
            lost = _lost_rollout(self._system)
            stored = self._read_stored() or lost
            if stored is None:
                return None
            rollout = transitions.reject_if_outdated(stored, self._highest_sequence)
            if rollout is stored:
                self._highest_sequence = stored.sequence
                return stored
            if self.write(rollout):
                log.warning("the ConfigMap %s had an old state of the rollout; that rollout is aborted", CONFIG_MAP)

    def write(self, rollout: Rollout) -> Rollout | None:
        """Store a rollout, and return it with its sequence. Return None if anybody else has written since read()."""
        # The generation keeps the order if all control planes have lost their disks, but the workers have not.
        # Within a generation, the start time does. The current time would make a restored rollout's orders look new.
        lowest = rollout.generation * _SEQUENCES_PER_GENERATION + int(rollout.started)
        sequence = max(self._highest_sequence + 1, lowest)
        rollout = replace(rollout, sequence=sequence)
        data = {"message": rollout.summary, "rollout": json.dumps(rollout.document())}
        if rollout.state == RolloutState.OFFERED and self.confirmed:
            data["covered"] = json.dumps(self.confirmed.document())
        config_map = {"metadata": {**self._metadata, "name": CONFIG_MAP}, "data": data}
        try:
            if self._metadata:
                written = self._writer.call("PUT", f"{CONFIG_MAPS}/{CONFIG_MAP}", config_map)
            else:
                written = self._writer.call("POST", CONFIG_MAPS, config_map)
        except ApiError as error:
            if _ADMISSION.search(error.message):
                raise ApiError(error.status, f"{error.message}. {_ADMISSION_REMEDY}") from error
            if error.status != HTTPStatus.CONFLICT:
                raise
            log.debug("cannot write the ConfigMap %s: another writer has changed it since the last read", CONFIG_MAP)
            return None
        self._metadata = written["metadata"]
        self._highest_sequence = sequence
        return rollout

    def discard_if_unreadable(self) -> None:
        """Delete an unreadable rollout. read() then aborts the copy that the machines follow."""
        try:
            self._read_stored()
        except UnreadableRecord as error:
            log.warning("%s. That rollout is discarded", error.problem)
            unchanged = {"preconditions": {"resourceVersion": self._metadata["resourceVersion"]}}
            with masters.connect(self._system) as administrator:
                administrator.call("DELETE", f"{CONFIG_MAPS}/{CONFIG_MAP}", unchanged)

    def withdrawn(self, offer: Rollout, reason: str) -> Rollout:
        """Return what replaces the stored offer if nobody confirms it."""
        return replace(self.confirmed, leader=offer.leader) if self.confirmed else transitions.abort(offer, reason)

    def _read_stored(self) -> Rollout | None:
        config_map = get_object(self.api, f"{CONFIG_MAPS}/{CONFIG_MAP}")
        self._metadata = config_map.get("metadata", {})
        data = config_map.get("data", {})
        stored = _STORED.parse(data["rollout"]) if "rollout" in data else None
        if stored and stored.state == RolloutState.OFFERED:
            self.confirmed = _STORED.parse(data["covered"]) if "covered" in data else None
        else:
            self.confirmed = stored
        return stored


def _lost_rollout(system: System) -> Rollout | None:
    """Return an outdated copy of the rollout that the machines still follow, although etcd does not have it."""
    try:
        received = last_rollout.read(system)
    except UnreadableRecord as error:  # the copy returns only from a rollout that this control plane can read
        log.warning("%s", error)
        return None
    if received is None or not (received.is_active or received.state == RolloutState.PAUSED):
        return None
    # The copy has come from a content service, which must not be able to set the target.
    return replace(received, sequence=-1, target=received.target and generations.record(system).target)
