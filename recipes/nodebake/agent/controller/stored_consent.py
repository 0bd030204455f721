"""Read from the cluster which removals an operator has confirmed. The functions raise ApiError or OSError."""

from __future__ import annotations

import json
from collections.abc import Mapping

from nodebake.protocol import consent
from nodebake.protocol.rollout import CONFIG_MAP, Rollout

from ..kube.client import METADATA_LIST, Api
from ..kube.resources import CONFIG_MAPS

# The resourceVersion of a list is etcd's current revision, unlike that of an object.
_QUERY = {"fieldSelector": f"metadata.name={CONFIG_MAP}"}


def revision(api: Api) -> int:
    """Return etcd's current revision."""
    return int(api.call("GET", CONFIG_MAPS, query=_QUERY, accept=METADATA_LIST)["metadata"]["resourceVersion"])


def allowed(api: Api, pending: Mapping[str, str]) -> list[str]:
    """Return consent.allowed() for the stored rollout."""
    listing = api.call("GET", CONFIG_MAPS, query=_QUERY)
    try:
        rollout = Rollout.parse(json.loads(listing["items"][0]["data"]["rollout"]))
    except (ValueError, LookupError, TypeError):
        return []
    return consent.allowed(rollout, int(listing["metadata"]["resourceVersion"]), pending)
