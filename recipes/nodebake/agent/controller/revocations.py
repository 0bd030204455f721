"""Keep revoked credentials refused while the cluster's objects are older than the cluster's generation.

That happens if a failed update has restored the old files, or if an old backup meets control planes with old files.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import closing
from typing import NoReturn

from nodebake.protocol.administrators import ADMIN_BINDING, ADMIN_USER
from nodebake.protocol.facts import REVOKED, Facts, Topic, is_revoked

from ..host import generations
from ..host.system import System
from ..kube.backoff import RetryLoop
from ..kube.client import Api
from ..kube.client_certificates import Identity
from .applier import ControllerConfig
from .inventory_configmap import InventoryRecord

log = logging.getLogger(__name__)

_BINDING = f"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{ADMIN_BINDING}"
_POLL_S = 2


class Revocations:
    """The revocations in this machine's copy of the cluster's generation."""

    def __init__(self, config: ControllerConfig) -> None:
        self._config = config
        self._facts = _read_facts()

    def has(self, name: str, fingerprint: str) -> bool:
        """Return whether a value of Topic.CREDENTIALS is revoked."""
        return is_revoked(self._facts, name, fingerprint)

    def run(self, record: Callable[[], InventoryRecord | None], on_change: Callable[[], None]) -> NoReturn:
        """Correct the administrators' binding, and call `on_change`, whenever the record or the facts change."""
        retry = RetryLoop("remove the permissions of revoked administrators", maximum=60)
        handled = None
        while True:
            self._facts = _read_facts()
            state = record(), self._facts
            try:
                if state != handled and self._facts.get(REVOKED):
                    on_change()
                    self._correct_binding()
                handled = state
                retry.succeeded()
            except Exception as error:
                time.sleep(retry.failed(error))
            time.sleep(_POLL_S)

    def _correct_binding(self) -> None:
        config = self._config
        identity = Identity(config.authority, config.runtime / "revoke.pem", "nodebake:apply", "system:masters")
        try:
            with closing(Api(config.server, config.authority.certificate, identity)) as api:
                binding = api.call("GET", _BINDING)
                old = binding.get("subjects", [])
                new = [subject | {"name": user} for subject in old if (user := self._current_user(subject["name"]))]
                if new != old:
                    api.call("PUT", _BINDING, binding | {"subjects": new})
                    log.info("removed revoked administrators from the ClusterRoleBinding %s", ADMIN_BINDING)
        finally:
            identity.remove()

    def _current_user(self, user: str) -> str:
        """Return the same user unless it is revoked. Otherwise return the user of the new key, or "" without one."""
        name, _, fingerprint = user.removeprefix(ADMIN_USER).rpartition(":")
        if not self.has(f"{name}.conf", fingerprint):
            return user
        successor = self._facts.get(Topic.CREDENTIALS, {}).get(f"{name}.conf")
        return f"{ADMIN_USER}{name}:{successor}" if successor else ""


def _read_facts() -> Facts:
    head = generations.of_cluster(System())
    return head.facts if head else {}
