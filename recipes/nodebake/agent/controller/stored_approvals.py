"""Read from the cluster what an operator has confirmed. The functions raise ApiError or OSError."""

from __future__ import annotations

from collections.abc import Mapping

from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates import approvals
from nodebake.protocol.updates.rollout import CONFIG_MAP, ROLLOUT, Rollout
from nodebake.protocol.updates.target import ClusterTarget

from ..kube.client import METADATA_LIST, Api
from ..kube.resources import CONFIG_MAPS

# The resourceVersion of a list is etcd's current revision, unlike that of an object.
_QUERY = {"fieldSelector": f"metadata.name={CONFIG_MAP}"}


def revision(api: Api) -> int:
    """Return etcd's current revision."""
    return int(api.call("GET", CONFIG_MAPS, query=_QUERY, accept=METADATA_LIST)["metadata"]["resourceVersion"])


def allowed(api: Api, pending: Mapping[str, str]) -> list[str]:
    """Return approvals.allowed() for the stored rollout."""
    return approvals.allowed(*_read(api), pending)


def rollout(api: Api) -> Rollout | None:
    """Return the stored rollout, unless it has come back with a backup of etcd."""
    stored, current_revision = _read(api)
    return stored if stored and not approvals.is_restored(stored, current_revision) else None


def running(api: Api, target: ClusterTarget) -> Rollout | None:
    """Return the stored rollout if it is carrying out this target now."""
    stored = rollout(api)
    return stored if stored and stored.deploys(target) else None


def _read(api: Api) -> tuple[Rollout | None, int]:
    listing = api.call("GET", CONFIG_MAPS, query=_QUERY)
    text = listing["items"][0].get("data", {}).get("rollout") if listing["items"] else None
    try:
        stored = ROLLOUT.parse(text) if text else None
    except UnreadableRecord:  # it confirms nothing, and must not delay revocations. `nodebake update` reports it
        stored = None
    return stored, int(listing["metadata"]["resourceVersion"])
