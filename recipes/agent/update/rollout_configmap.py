"""Store the rollout in the ConfigMap kube-system/nodebake-update.

A write replaces only the version that was read, so two control planes never give assignments at the same time. Other
users may write ConfigMaps too, so a rollout counts only with a control plane's HMAC.
"""

from __future__ import annotations

import hmac
import json
import logging
import time
from dataclasses import asdict, replace
from http import HTTPStatus
from pathlib import Path

from ..host.crypto import compute_hmac
from ..kube.client import Api, ApiError
from ..kube.client_certificates import AUTHORITY, Identity
from ..kube.resources import CONFIG_MAPS
from ..protocol import paths
from ..protocol.daemons import API_PORT
from ..protocol.rollout import Rollout
from ..protocol.types import Json
from . import progress

log = logging.getLogger(__name__)

_NAME = "nodebake-update"
OBJECT_REFERENCE = {"apiVersion": "v1", "kind": "ConfigMap", "namespace": "kube-system", "name": _NAME}  # for Events


class RolloutConfigMap:
    """The ConfigMap, for one thread. Methods raise ApiError or OSError.

    Args:
        folder: A folder in memory, for a short-lived client certificate.

    Attributes:
        api: Client for this control plane's API server, with the rights that a rollout needs.
    """

    def __init__(self, folder: Path) -> None:
        identity = Identity(AUTHORITY, folder / "client.pem", "nodebake:update")
        self.api = Api(f"https://127.0.0.1:{API_PORT}", AUTHORITY.certificate, identity, timeout=15)
        self._metadata: Json = {}  # of the last read, with the resourceVersion
        self._highest_sequence = 0

    def read(self) -> Rollout | None:
        """Return the stored rollout, or None if it is missing, forged, or older than one that this machine knows."""
        if received := progress.last_rollout():
            self._highest_sequence = max(self._highest_sequence, received.sequence)
        config_map = self._get()
        self._metadata = config_map.get("metadata", {})
        data = config_map.get("data", {})
        text = data.get("rollout", "")
        if not text.startswith("{"):
            return None
        if not hmac.compare_digest(data.get("hmac", "").encode(), _hmac_of(text).encode()):
            log.debug("ignoring the ConfigMap %s: its HMAC is invalid, so no control plane has written it", _NAME)
            return None
        rollout = Rollout.parse(json.loads(text))
        if rollout.sequence < self._highest_sequence:
            log.debug("ignoring the ConfigMap %s: it is an old copy, replayed or restored from an etcd backup", _NAME)
            return None
        self._highest_sequence = rollout.sequence
        return rollout

    def write(self, rollout: Rollout) -> bool:
        """Store a rollout. Return False if the ConfigMap has changed since the last read()."""
        sequence = max(time.time_ns(), self._highest_sequence + 1)
        text = json.dumps(asdict(replace(rollout, sequence=sequence)))
        config_map = {
            "metadata": {**self._metadata, "name": _NAME},
            "data": {"message": rollout.summary, "rollout": text, "hmac": _hmac_of(text)},
        }
        try:
            if self._metadata:
                self.api.call("PUT", f"{CONFIG_MAPS}/{_NAME}", config_map)
            else:
                self.api.call("POST", CONFIG_MAPS, config_map)
        except ApiError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise
            log.debug("cannot write the ConfigMap %s: another writer has changed it since the last read", _NAME)
            return False
        return True

    def _get(self) -> Json:
        """Return the ConfigMap, or {} if it does not exist."""
        try:
            return dict(self.api.call("GET", f"{CONFIG_MAPS}/{_NAME}"))
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return {}


def _hmac_of(text: str) -> str:
    return compute_hmac(Path(paths.HMAC_KEY), text.encode())
