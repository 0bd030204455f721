"""Delete the objects of add-ons that the artifact does not have any more. No other objects are ever deleted."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote

from ..kube.client import METADATA_LIST, Api, ApiError
from ..protocol.types import Json
from .inventory import DesiredState, title

log = logging.getLogger(__name__)

ORIGIN = "nodebake.local/applied"  # annotation: generation and digest of the artifact that an object came from
LABEL = "nodebake.local/addon"
# API version -> kinds. All other objects of an add-on are deleted with its namespace.
KINDS = {
    "apiregistration.k8s.io/v1": ("APIService",),  # first, because a broken one blocks the deletion of namespaces
    "gateway.networking.k8s.io/v1": ("GatewayClass",),
    "metallb.io/v1beta1": ("IPAddressPool", "L2Advertisement"),
    "networking.k8s.io/v1": ("IngressClass",),
    "policy/v1": ("PodDisruptionBudget",),
    "rbac.authorization.k8s.io/v1": ("ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"),
    "storage.k8s.io/v1": ("StorageClass",),
    "v1": ("Namespace",),
}


def prune(api: Api, artifact: DesiredState) -> None:
    """Delete labelled objects of earlier generations. Raises ApiError or OSError if a request fails."""
    for version, kinds in KINDS.items():
        for kind in kinds:
            with _unless_missing():  # the kind may not be defined
                _prune_kind(api, artifact, version, kind)


def _prune_kind(api: Api, artifact: DesiredState, version: str, kind: str) -> None:
    root = f"/apis/{version}" if "/" in version else f"/api/{version}"
    plural = kind.lower() + ("es" if kind.endswith("s") else "s")
    listed = api.call("GET", f"{root}/{plural}", query={"labelSelector": LABEL}, accept=METADATA_LIST)
    for metadata in (item["metadata"] for item in listed["items"] or ()):
        name = title({"apiVersion": version, "kind": kind, "metadata": metadata})
        if name not in artifact.objects and "deletionTimestamp" not in metadata and _is_older(metadata, artifact):
            folder = f"/namespaces/{metadata['namespace']}" if metadata.get("namespace") else ""
            unchanged = {"preconditions": {"resourceVersion": metadata["resourceVersion"]}}
            with _unless_missing():  # another control plane may be faster
                api.call("DELETE", quote(f"{root}{folder}/{plural}/{metadata['name']}"), unchanged)
                log.info(f"cluster objects: deleted {name}, which the artifact does not have any more")


@contextmanager
def _unless_missing() -> Iterator[None]:
    try:
        yield
    except ApiError as refused:
        if refused.status != 404:
            raise


def _is_older(metadata: Json, artifact: DesiredState) -> bool:
    generation = str(metadata.get("annotations", {}).get(ORIGIN, "")).partition("-")[0]
    return generation.isdecimal() and int(generation) < artifact.inventory.generation
