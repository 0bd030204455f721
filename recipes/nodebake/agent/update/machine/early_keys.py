"""Detect a control plane whose ISO has the keys of a rotation that the cluster has not reached yet."""

from __future__ import annotations

import logging
import socket

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import API_PORT
from nodebake.protocol.updates.generation_record import Finished
from nodebake.protocol.updates.rotation import Keys

from ...content.client import Client, ContentError, client_context
from ...host import identity
from ...host.system import System

log = logging.getLogger(__name__)


def problem(system: System, keys: Keys, cluster: Finished | None) -> str:
    """Return a problem if a new control plane would write Secrets or tokens that other API servers reject, or "".

    etcd's record alone cannot decide, because it also has older keys after an old backup was restored.
    """
    recorded = cluster.keys if cluster else Keys()
    if keys.number <= recorded.number + 1 or not system.exists(paths.NEW_MACHINE):
        return ""
    from . import offers  # a starting API server rarely needs this import

    context = client_context(paths.CONTENT_CERTIFICATE, paths.CONTENT_KEY)
    for peer in offers.control_planes(system, identity.identity(system), context):
        if _may_reject(peer, keys, recorded, is_bootstrap=cluster is None):
            return (
                f"the API server is out of service: the control plane {peer.address} has not confirmed that it accepts"
                " this machine's new keys. Power on that control plane."
                " If you are restoring a site, apply the same bundles there."
                " Otherwise, if this persists, reinstall this machine from an ISO for the cluster's current"
                f" round (round=0 before the update). See {paths.RUNBOOK}/rotate-keys.md"
            )
    return ""


def serves_api(peer: Client) -> bool:
    """Return whether a control plane's API server accepts connections."""
    try:
        with socket.create_connection((peer.address, API_PORT), timeout=3):
            return True
    except OSError:
        return False


def _may_reject(peer: Client, keys: Keys, recorded: Keys, *, is_bootstrap: bool) -> bool:
    try:
        number = int(peer.call("GET", "/update/key-round"))
    except ContentError as error:
        log.debug("cannot ask the control plane %s for its round of the key rotation: %s", peer.address, error)
        return not is_bootstrap or serves_api(peer)  # a new cluster may start with a missing machine
    # A stopped API server can start at any moment, unless etcd's record holds it back.
    return keys.number > number + 1 and (number >= recorded.number or serves_api(peer))
