"""Let one worker join again with the bootstrap token on its ISO, even after installBy.

The admission is the token's Secret itself, with a later expiration. So an admission ends as every token does: when it
expires, when the Node is Ready, or when the machine is denied or rekeyed (bootstrap_tokens.py). An annotation repeats
the expiration, because the controller reads only the metadata of Secrets.
"""

from __future__ import annotations

import logging
from datetime import datetime, timedelta
from http import HTTPStatus

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import is_offline
from nodebake.protocol.types import Json
from nodebake.protocol.updates.facts import Facts, is_revoked

from ...kube.client import MERGE, Api, get_object, try_call
from ...kube.resources import NODES
from .. import inventory_configmap
from ..inventory import DesiredState, Kubelet
from .bootstrap_tokens import CREATED_AS, SECRETS
from .csr_approver import ADMITTED_UNTIL

log = logging.getLogger(__name__)

DURATION = timedelta(hours=4)
_USE_CURRENT = "Wait until the cluster's update has finished, or run this command on another control plane"


def admit(api: Api, desired: DesiredState, facts: Facts, name: str, now: datetime) -> datetime:
    """Delete a worker's Node, and create its token again. Return when the token expires.

    Args:
        api: A client that may delete Nodes and write Secrets.
        desired: This control plane's artifact, which has the tokens.
        facts: The facts of the cluster's generation, with its revocations.
        name: The worker.
        now: The current time in UTC.

    Raises:
        AgentError: The machine must not join, or is still running. Nothing was changed.
    """
    worker = _find_worker(api, name)
    secret = desired.tokens.get(worker.token_id)
    if secret is None or is_revoked(facts, name, worker.token_id):
        raise AgentError(f"cannot admit {name}: this control plane does not have its current token", _USE_CURRENT)
    until = max(now + DURATION, worker.install_by)
    _delete_node(api, name)  # first, because the controller denies a new key while the old Node exists
    _replace_secret(api, secret, f"{until:%FT%TZ}")
    return until


def _find_worker(api: Api, name: str) -> Kubelet:
    """Use the cluster's inventory, because this control plane may have missed a denial or a new token."""
    problem = f"cannot admit {name}"
    record = inventory_configmap.get(api)
    if record is None or record.inventory is None:
        raise AgentError(f"{problem}: the cluster has no inventory of machines", "Run: sudo nodebake status")
    worker = record.inventory.kubelets.get(name)
    if worker is None or worker.role != "worker":
        raise AgentError(
            f"{problem}: the cluster has no worker with this name",
            "Only workers need admission. To list the machines, run: sudo nodebake status --cluster",
        )
    if worker.denied:
        raise AgentError(
            f"{problem}: the cluster file lists {name} as denied",
            "Add the replacement to the cluster file under another name, and run on the build host: doit update",
        )
    return worker


def _delete_node(api: Api, name: str) -> None:
    """Delete a Node only if its kubelet is silent, so that a mistyped name does not evict a working machine's pods."""
    path = f"{NODES}/{name}"
    node = get_object(api, path)
    if not node:
        return
    if not is_offline(node):
        raise AgentError(
            f"cannot admit {name}: its kubelet is still reporting to the cluster",
            "Check the name. If you are replacing this machine, power it off, and try again after a minute",
        )
    preconditions = {"uid": node["metadata"]["uid"]}
    api.call("DELETE", path, {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": preconditions})
    log.info("deleted the old Node %s", name)


def _replace_secret(api: Api, secret: Json, expiration: str) -> None:
    """Create a new Secret, which is bound to no key. Before installBy, the controllers create the Secret too."""
    name = secret["metadata"]["name"]
    admitted = secret | {
        "metadata": secret["metadata"] | {"annotations": {CREATED_AS: name, ADMITTED_UNTIL: expiration}},
        "stringData": secret["stringData"] | {"expiration": expiration},
    }
    try_call(api, "DELETE", f"{SECRETS}/{name}", tolerated=(HTTPStatus.NOT_FOUND,))
    if not try_call(api, "POST", SECRETS, admitted):
        api.call("PATCH", f"{SECRETS}/{name}", admitted, kind=MERGE)
