"""Let pods use the claims whose data a rollback has returned, as soon as only the earlier code can start.

The operator's command holds these claims and replaces their data before the rollout starts (data_rollback.py).
"""

from __future__ import annotations

import time

from nodebake.protocol.updates.rollout import Rollout

from ...backup import downtime, node_client
from ...backup.hold_owner import Owner
from ...host.log import abbreviate, printable
from ...host.system import System
from ...kube import masters
from ...kube.client import Api
from . import image_digests, listing, newer_pods, operated_pods


def held(api: Api) -> set[str]:
    """Return NAMESPACE/CLAIM of the claims that a rollback holds. Raise ApiError or OSError."""
    return {name for name, hold in downtime.unfinished(api).items() if hold.owner == Owner.ROLLBACK}


def release(system: System, rollout: Rollout) -> str:
    """Release Rollout.held_claims, after the objects have gone back. Return what has to happen first, or "".

    Raises:
        AgentError: The API server or a node has refused a request.
        OSError: The API server does not answer.
    """
    if rollout.target is None:
        return ""
    with masters.connect(system) as api:
        if rollout.images:
            image_digests.replace_pods(api, rollout.images, rollout.target.sequence, time.time())
        offline = listing.node_names(api).offline
        # The operators come first: once they have the earlier code, they create no newer pod.
        waiting = list(operated_pods.unsettled_operators(api, rollout.held_namespaces, rollout.started, offline))
        for namespace in sorted(rollout.held_namespaces):
            waiting += newer_pods.end(api, namespace, rollout.consent, offline)
        if not waiting or rollout.skips_objects:
            waiting += operated_pods.end(api, rollout.held_claims, offline)
        if waiting and not rollout.skips_objects:
            return f"waiting until the withdrawn update's pods have ended: {printable(abbreviate(waiting), 400)}"
        if names := sorted(held(api).intersection(rollout.held_claims)):
            with node_client.connections(api, is_restore=True):
                downtime.end(api, names)
    return ""
