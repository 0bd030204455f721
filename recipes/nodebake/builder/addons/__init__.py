"""Generate the objects of the add-ons. Each add-on has a module with objects() and is_replaced_by()."""

from __future__ import annotations

from collections.abc import Sequence

from nodebake.builder.model import addons
from nodebake.builder.model.addons import Addon
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render.addons import addresses, ingress, metrics, parts, policies, storage
from nodebake.builder.render.addons.parts import Inputs
from nodebake.builder.render.resources import ADDON_LABEL, rule
from nodebake.builder.util.compact_json import Object

__all__ = ["Inputs", "installed", "objects"]

_MODULES = {
    addons.POLICIES: policies,
    addons.METRICS: metrics,
    addons.STORAGE: storage,
    addons.ADDRESSES: addresses,
    addons.INGRESS: ingress,
}


def installed(cluster: Cluster, others: Sequence[Object]) -> list[Addon]:
    """Return the enabled add-ons, without those that the operator's objects contain in another version."""
    return [addon for addon in addons.enabled(cluster) if not any(map(_MODULES[addon].is_replaced_by, others))]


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
            *_MODULES[addon].objects(inputs),
            *parts.grant("status", parts.NODES, for_status, addon.namespace),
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
