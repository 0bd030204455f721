"""Write each node's bootstrap token: as a Secret for the cluster, and as the kubeconfig with which the kubelet joins.

A token only authenticates. Its rights come from bindings to the group system:bootstrappers, which the API server gives
every token. So the Secrets need no extra groups.
"""

from datetime import UTC, datetime
from typing import Any

from nodebake.builder.credentials.kubeconfig import Credential, kubeconfig
from nodebake.builder.credentials.store import Secrets, Token
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.files import File
from nodebake.builder.util import compact_json

PATH = "/etc/kubernetes/bootstrap-kubelet.conf"
MACHINE = "nodebake.local/machine"  # label with the machine's name, for the controller


def bootstrap_kubeconfig(cluster: Cluster, node: Node, secrets: Secrets) -> File:
    """Return the kubeconfig with which a node's kubelet requests its first certificate. The node must run a kubelet."""
    endpoint = "127.0.0.1:6443" if node.role == "control-plane" else str(cluster.balancer_endpoint)
    data = kubeconfig(
        {cluster.name: f"https://{endpoint}"},
        authority=secrets.trusted["kubernetes"],
        credential=Credential("kubelet-bootstrap", token=secrets.tokens[node.name].bearer),
    )
    return File(PATH, data=data, mode=0o600)


def secret_object(node: Node, token: Token, install_by: datetime) -> dict[str, Any]:
    """Return a token's Secret in the format of Kubernetes' bootstrap token authenticator."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {
            "name": f"bootstrap-token-{token.id}",
            "namespace": "kube-system",
            "labels": {MACHINE: node.name},
        },
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {
            "token-id": token.id,
            "token-secret": token.secret,
            "expiration": install_by.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
            "usage-bootstrap-authentication": "true",
            "description": f"Lets the kubelet of {node.name} join.",
        },
    }


def for_control_plane(cluster: Cluster, secrets: Secrets) -> File:
    """Return the token Secrets of all kubelets that may join, in the cluster file's order, without denied machines."""
    items = [
        secret_object(node, secrets.tokens[node.name], secrets.life(node.name).install_by)
        for node in cluster.kubelets
        if not node.denied
    ]
    return File(
        "/etc/nodebake/objects/90-tokens.yaml", data=compact_json.json_list(items), mode=0o600, owner="nodebake"
    )
