"""Names and URL paths of the Kubernetes objects that several parts of the agent use."""

from __future__ import annotations

NAMESPACE = "kube-system"
NODES = "/api/v1/nodes"
ROLE = "node-role.kubernetes.io/"

CONFIG_MAPS = f"/api/v1/namespaces/{NAMESPACE}/configmaps"
