"""The add-ons: optional components, each switched by one key of the cluster file."""

from __future__ import annotations

from typing import NamedTuple

from nodebake.builder.model.cluster import Cluster, Role


class Addon(NamedTuple):
    """One add-on.

    Attributes:
        key: The key of the cluster file that enables the add-on.
        component: Its name in components.yaml.
        namespace: Contains the add-on's objects and nothing else, so that it can be deleted with the add-on.
    """

    key: str
    component: str
    namespace: str


POLICIES = Addon("networkPolicy", "kube-network-policies", "nodebake-policies")
METRICS = Addon("metricsServer", "metrics-server", "nodebake-metrics")
STORAGE = Addon("localStorage", "local-path-provisioner", "nodebake-storage")
ADDRESSES = Addon("serviceAddresses", "metallb", "nodebake-addresses")
INGRESS = Addon("ingress", "traefik", "nodebake-ingress")
ALL = (POLICIES, METRICS, STORAGE, ADDRESSES, INGRESS)

HELM = "helm"  # not an add-on, but also a component that only some clusters need
STORAGE_CLASS = "local-path"
# These programs run only on control planes, so that a stolen worker does not get their permissions.
_CONTROL_PLANE_IMAGES = ("local-path-provisioner", "metallb-controller", "metrics-server")


def enabled(cluster: Cluster) -> list[Addon]:
    """Return the add-ons that the cluster file switches on."""
    settings = {
        POLICIES: cluster.network_policy,
        METRICS: cluster.metrics,
        STORAGE: cluster.local_storage,
        ADDRESSES: cluster.service_addresses,
        INGRESS: cluster.ingress,
    }
    return [addon for addon in ALL if settings[addon]]


def unused_components(cluster: Cluster) -> list[str]:
    """Return the names of the components that this cluster does not need."""
    unused = [addon.component for addon in ALL if addon not in enabled(cluster)]
    return unused if cluster.has_helm else [*unused, HELM]


def needs_image(role: Role, name: str) -> bool:
    """Return whether machines of a role may have to run the image with this name."""
    return role == "control-plane" or (role == "worker" and name not in _CONTROL_PLANE_IMAGES)
