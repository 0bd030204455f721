"""Store the orders in the ConfigMap kube-system/nodebake-update.

A write replaces only the version that was read, so two control planes never give turns at the same time. Other users
may write ConfigMaps too, so orders count only with a control plane's seal.
"""

from __future__ import annotations

import hmac
import json
import time
from dataclasses import asdict, replace
from pathlib import Path

from ..host.crypto import compute_hmac
from ..kube.client import Api, ApiError
from ..kube.client_certificates import AUTHORITY, Identity
from ..kube.resources import CONFIG_MAPS
from ..protocol.daemons import API_PORT
from ..protocol.rollout import Rollout
from ..protocol.types import Json
from . import progress

_SEAL_KEY = Path("/etc/nodebake/seal.key")
_NAME = "nodebake-update"
ABOUT = {"apiVersion": "v1", "kind": "ConfigMap", "namespace": "kube-system", "name": _NAME}  # for Events


class RolloutConfigMap:
    """The ConfigMap, for one thread. Methods raise ApiError or OSError.

    folder: a folder in memory, for a short-lived certificate
    """

    def __init__(self, folder: Path) -> None:
        identity = Identity(AUTHORITY, folder / "client.pem", "nodebake:update")
        self.api = Api(f"https://127.0.0.1:{API_PORT}", AUTHORITY.certificate, identity, answered=15)
        self._metadata: Json = {}
        self._sequence = 0

    def read(self) -> Rollout | None:
        if seen := progress.seen():
            self._sequence = max(self._sequence, seen.sequence)
        try:
            stored = self.api.call("GET", f"{CONFIG_MAPS}/{_NAME}")
        except ApiError as refused:
            if refused.status != 404:
                raise
            stored = {}
        self._metadata = stored.get("metadata", {})
        text, sealed = (stored.get("data", {}).get(key, "").encode() for key in ("orders", "seal"))
        if not text.startswith(b"{") or not hmac.compare_digest(sealed, compute_hmac(_SEAL_KEY, text).encode()):
            return None
        orders = Rollout.parse(json.loads(text))
        if orders.sequence < self._sequence:  # replayed, or from a backup of etcd
            return None
        self._sequence = orders.sequence
        return orders

    def write(self, orders: Rollout) -> bool:
        """Store the orders. Return False if the ConfigMap has changed since the last read()."""
        text = json.dumps(asdict(replace(orders, sequence=max(time.time_ns(), self._sequence + 1))))
        data = {"message": orders.summary, "orders": text, "seal": compute_hmac(_SEAL_KEY, text.encode())}
        method, path = ("PUT", f"{CONFIG_MAPS}/{_NAME}") if self._metadata else ("POST", CONFIG_MAPS)
        try:
            self.api.call(method, path, {"metadata": {**self._metadata, "name": _NAME}, "data": data})
        except ApiError as refused:
            if refused.status != 409:
                raise
            return False
        return True
