"""The add-ons: optional components, each with one key in the cluster file, and one package here that defines ADDON."""

from collections.abc import Sequence

from nodebake.builder.addons import addresses, ingress, metrics, parts, policies, storage
from nodebake.builder.addons.addon import Addon, Declaration
from nodebake.builder.addons.parts import Inputs
from nodebake.builder.model.cluster import Cluster, Role
from nodebake.builder.model.resources import ADDON_LABEL, grant, rule
from nodebake.builder.util.compact_json import Object

__all__ = ["Declaration", "Inputs"]

ALL = (policies.ADDON, metrics.ADDON, storage.ADDON, addresses.ADDON, ingress.ADDON)
HELM = "helm"  # not an add-on, but also a component that only some clusters need


def enabled(cluster: Cluster) -> list[Addon]:
    """Return the add-ons that the cluster file switches on."""
    return [addon for addon in ALL if addon.is_enabled(cluster)]


def unused_components(cluster: Cluster) -> list[str]:
    """Return the names of the components that this cluster does not need."""
    unused = [addon.component for addon in ALL if addon not in enabled(cluster)]
    if not cluster.core_dns:
        unused.append("coredns")
    return unused if cluster.has_helm else [*unused, HELM]


def needs_image(role: Role, name: str) -> bool:
    """Return whether machines of a role may have to run the image with this name."""
    return role == "control-plane" or (
        role == "worker" and all(name not in addon.control_plane_images for addon in ALL)
    )


def installed(cluster: Cluster, others: Sequence[Object]) -> list[Addon]:
    """Return the enabled add-ons, without those that the operator's objects contain in another version."""
    return [addon for addon in enabled(cluster) if not any(map(addon.is_replaced_by, others))]


def objects(inputs: Inputs, others: Sequence[Object]) -> list[Object]:
    """Return the objects of all add-ons.

    Args:
        inputs: The values that the objects contain.
        others: The remaining objects of the cluster. They replace objects with the same name, and default classes.
    """
    items: list[Object] = []
    for addon in installed(inputs.cluster, others):
        # Definitions get no label and are never deleted, because the operator's objects would be deleted with them.
        items += inputs.definitions.get(addon.component, ())
        for_status = [rule("apps", "daemonsets deployments", "list")]
        for item in (
            *addon.objects(inputs),
            *grant("status", parts.NODES, for_status, addon.namespace),
        ):
            item["metadata"]["labels"][ADDON_LABEL] = addon.key
            if _is_default(item) and any(other["kind"] == item["kind"] and _is_default(other) for other in others):
                del item["metadata"]["annotations"][parts.default_annotation(item)]
            items.append(item)
    replaced = set(map(_identity, others))
    return [item for item in items if _identity(item) not in replaced]


def _is_default(item: Object) -> bool:
    annotations = item["metadata"].get("annotations")
    return isinstance(annotations, dict) and annotations.get(parts.default_annotation(item)) == "true"


def _identity(item: Object) -> tuple[str, ...]:
    metadata = item["metadata"]
    return item["apiVersion"].rpartition("/")[0], item["kind"], str(metadata.get("namespace") or ""), metadata["name"]
