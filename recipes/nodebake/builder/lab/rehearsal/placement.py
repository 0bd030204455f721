"""Check whether a pod that fits no machine of the lab may fit a machine of the site.

Only labels of the cluster file can rule out a machine. Kubelets and controllers add others, for example for a GPU.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from nodebake.builder.model.cluster import Node
from nodebake.protocol.types import Json


def may_fit(spec: Json, nodes: Sequence[Node]) -> bool:
    """Return False if labels and taints keep the pod with this spec off all these machines."""
    keys = {key for node in nodes for key, _ in node.labels}
    return any(
        all(dict(labels).get(key) in values for key, values in term if key in keys)
        for labels, taints in {(node.labels, node.taints) for node in nodes}
        if all(_tolerates(spec, taint) for taint in taints)
        for term in _terms(spec)
    )


def unknown_labels(spec: Json, nodes: Sequence[Node]) -> list[str]:
    """Return the labels that a pod selects, and that neither the cluster file nor Kubernetes sets."""
    selected = {key for term in _terms(spec) for key, _ in term if not key.startswith("kubernetes.io/")}
    return sorted(selected - {key for node in nodes for key, _ in node.labels})


def _terms(spec: Json) -> list[list[tuple[str, list[str]]]]:
    """Return the pod's alternatives. Each lists labels with their permitted values."""
    selector = [(key, [value]) for key, value in spec.get("nodeSelector", {}).items()]
    affinity = spec.get("affinity", {}).get("nodeAffinity", {})
    terms = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", [{}])
    alternatives = [term.get("matchExpressions", ()) for term in terms]
    return [
        [*selector, *((rule["key"], rule["values"]) for rule in rules if rule["operator"] == "In")]
        for rules in alternatives
    ]


def _tolerates(spec: Json, taint: str) -> bool:
    key, value, effect = re.split("[=:]", taint)
    return effect == "PreferNoSchedule" or any(
        (entry.get("key", key), entry.get("effect", effect)) == (key, effect)
        and (entry.get("operator", "Equal") != "Equal" or entry.get("value", "") == value)
        for entry in spec.get("tolerations", ())
    )
