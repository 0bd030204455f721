"""Enlarge the volumes of local-path-provisioner, which has no resizer. Each node then raises the volume's limit."""

from __future__ import annotations

import logging
from typing import NamedTuple, NoReturn

from nodebake.protocol.kubernetes.quantities import to_bytes
from nodebake.protocol.kubernetes.volume_sizes import LIMITED, PROVISIONER
from nodebake.protocol.types import Json

from ..kube.client import MERGE, Api
from ..kube.informer import Informer
from ..kube.resources import VOLUMES
from ..kube.workqueue import WorkQueue

log = logging.getLogger(__name__)


class _Request(NamedTuple):
    """A bound claim's wish for a larger size, such as "2Gi". `version` is the claim's resourceVersion."""

    volume: str
    size: str
    version: str


class ClaimResizer:
    """Gives a PersistentVolume, and then its claim, the requested capacity. All control planes may do so at once.

    Args:
        api: A client for run().
        informer_api: A client for `claims`.

    Attributes:
        claims: The claims that wait for a larger volume. Another thread must run this informer.
    """

    def __init__(self, api: Api, informer_api: Api) -> None:
        self._api = api
        self._queue = WorkQueue("enlarge the claim")
        self.claims: Informer[_Request] = Informer(
            "PersistentVolumeClaims",
            informer_api,
            "/api/v1/persistentvolumeclaims",
            _request_of,
            lambda name, before, after: self._queue.add(name),
            lambda: None,
        )

    def run(self) -> NoReturn:
        self._queue.run(self._enlarge)

    def _enlarge(self, claim: str) -> None:
        request = self.claims.get(claim)
        if request is None:
            return
        volume = self._api.call("GET", f"{VOLUMES}/{request.volume}")
        # Other volumes have resizers of their own.
        if volume["metadata"].get("annotations", {}).get("pv.kubernetes.io/provisioned-by") != PROVISIONER:
            return
        capacity = {"capacity": {"storage": max(volume["spec"]["capacity"]["storage"], request.size, key=to_bytes)}}
        metadata = {"resourceVersion": volume["metadata"]["resourceVersion"], "annotations": {LIMITED: "true"}}
        self._api.call("PATCH", f"{VOLUMES}/{request.volume}", {"metadata": metadata, "spec": capacity}, kind=MERGE)
        namespace, _, name = claim.partition("/")
        path = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}/status"
        self._api.call(
            "PATCH", path, {"metadata": {"resourceVersion": request.version}, "status": capacity}, kind=MERGE
        )
        log.info("enlarged the claim %s to %s", claim, request.size)


def _request_of(claim: Json) -> _Request | None:
    if claim["status"].get("phase") != "Bound":
        return None
    size = claim["spec"]["resources"]["requests"]["storage"]
    if to_bytes(size) <= to_bytes(claim["status"].get("capacity", {}).get("storage", size)):
        return None
    return _Request(claim["spec"]["volumeName"], size, claim["metadata"]["resourceVersion"])
