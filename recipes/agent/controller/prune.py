"""Delete the objects of add-ons that the artifact does not have any more. No other objects are ever deleted."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote

from ..kube.client import METADATA_LIST, Api, ApiError
from ..kube.resources import CONFIG_MAPS
from ..protocol import rollout
from ..protocol.types import Json
from .inventory import DesiredState, title
from .server_side_apply import ADDON_LABEL, ADDON_UID, ORIGIN, group_path

log = logging.getLogger(__name__)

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


def prune_unless_provisional(api: Api, desired: DesiredState) -> None:
    """Run prune(), unless a rollout of this generation has not finished. Its coordinator prunes when it finishes.

    Raises:
        ApiError: The API server refuses a request.
        OSError: The API server does not answer.
    """
    with _ignore_not_found():
        stored = api.call("GET", f"{CONFIG_MAPS}/{rollout.CONFIG_MAP}").get("data", {}).get("rollout", "{}")
        if desired.inventory.generation <= json.loads(stored).get("provisional_generation", 0):
            log.debug("not deleting old objects: the rollout of this generation has not finished")
            return
    prune(api, desired)


def prune(api: Api, desired: DesiredState) -> None:
    """Delete the add-ons' objects of earlier generations, but no copies of these objects.

    Raises:
        ApiError: The API server refuses a request.
        OSError: The API server does not answer.
    """
    for version, kinds in KINDS.items():
        for kind in kinds:
            with _ignore_not_found():  # the kind may not be defined
                _prune_kind(api, desired, version, kind)


def _prune_kind(api: Api, desired: DesiredState, version: str, kind: str) -> None:
    root = group_path(version)
    plural = kind.lower() + ("es" if kind.endswith("s") else "s")
    listing = api.call("GET", f"{root}/{plural}", query={"labelSelector": ADDON_LABEL}, accept=METADATA_LIST)
    for item in listing["items"] or ():
        metadata = item["metadata"]
        name = title({"apiVersion": version, "kind": kind, "metadata": metadata})
        if name not in desired.objects and "deletionTimestamp" not in metadata and _is_outdated(metadata, desired):
            namespace = f"/namespaces/{metadata['namespace']}" if metadata.get("namespace") else ""
            options = {"preconditions": {"resourceVersion": metadata["resourceVersion"]}}
            with _ignore_not_found():  # another control plane may be faster
                api.call("DELETE", quote(f"{root}{namespace}/{plural}/{metadata['name']}"), options)
                log.info("deleted %s from the cluster, because no enabled add-on contains this object any more", name)


@contextmanager
def _ignore_not_found() -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        if error.status != 404:
            raise


def _is_outdated(metadata: Json, desired: DesiredState) -> bool:
    """Return whether the controller has applied this very object for an add-on of an earlier generation."""
    annotations = metadata.get("annotations", {})
    if annotations.get(ADDON_UID) != metadata["uid"]:
        return False
    generation = str(annotations.get(ORIGIN, "")).partition("-")[0]
    return generation.isdecimal() and int(generation) < desired.inventory.generation
