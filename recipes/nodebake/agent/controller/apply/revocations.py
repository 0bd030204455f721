"""Keep revoked credentials refused while the cluster's objects are older than the cluster's generation.

That happens if a failed update has restored the old files, or if an old backup meets control planes with old files.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import NoReturn

from nodebake.protocol.administrators import ADMIN_BINDING
from nodebake.protocol.updates.facts import REVOKED, is_revoked, removed_kubelets

from ...kube.backoff import RetryLoop
from ..config import ControllerConfig
from ..inventory_configmap import InventoryRecord
from ..objects.credential_objects import read_facts, without_revoked

log = logging.getLogger(__name__)

_BINDING = f"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{ADMIN_BINDING}"
_POLL_S = 2


class Revocations:
    """The revocations in this machine's copy of the cluster's generation."""

    def __init__(self, config: ControllerConfig) -> None:
        self._config = config
        self._facts = read_facts()
        self._removed = removed_kubelets(self._facts)

    def has(self, name: str, fingerprint: str) -> bool:
        """Return whether a value of Topic.CREDENTIALS is revoked."""
        return is_revoked(self._facts, name, fingerprint)

    def is_removed(self, name: str) -> bool:
        """Return whether the kubelet with this name has left the cluster file."""
        return name in self._removed

    def run(self, record: Callable[[], InventoryRecord | None], on_change: Callable[[], None]) -> NoReturn:
        """Correct the administrators' binding, and call `on_change`, whenever the record or the facts change."""
        retry = RetryLoop("remove the permissions of revoked administrators", maximum=60)
        handled = None
        while True:
            self._facts = read_facts()
            state = record(), self._facts
            try:
                if state != handled and self._facts.get(REVOKED):
                    self._removed = removed_kubelets(self._facts)
                    on_change()
                    self._correct_binding()
                handled = state
                retry.succeeded()
            except Exception as error:
                time.sleep(retry.failed(error))
            time.sleep(_POLL_S)

    def _correct_binding(self) -> None:
        with self._config.connect(self._config.masters_identity("revoke.pem")) as api:
            binding = api.call("GET", _BINDING)
            corrected = without_revoked(binding, self._facts)
            if corrected != binding:
                api.call("PUT", _BINDING, corrected)
                log.info("removed revoked administrators from the ClusterRoleBinding %s", ADMIN_BINDING)
