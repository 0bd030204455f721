"""Names and URL paths of the Kubernetes objects that several parts of the agent use."""

from __future__ import annotations

NAMESPACE = "kube-system"
NODES = "/api/v1/nodes"
VOLUMES = "/api/v1/persistentvolumes"
ROLE = "node-role.kubernetes.io/"

CONFIG_MAPS = f"/api/v1/namespaces/{NAMESPACE}/configmaps"


def command_to_delete(config_map: str) -> str:
    """Return an administrator's command for one of Nodebake's ConfigMaps, which only control planes may write."""
    return f"kubectl --as=nodebake:apply --as-group=system:masters -n {NAMESPACE} delete configmap {config_map}"
