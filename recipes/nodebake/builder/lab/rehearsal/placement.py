"""Check whether a pod that fits no machine of the lab may fit a machine of the site.

Only a machine's name, the labels of the cluster file and those that only Nodebake sets can rule out a machine. Kubelets
and controllers add others, for example for a GPU.
"""

import re
from collections.abc import Sequence

from nodebake.builder.model.cluster import ROLE_LABEL, Node
from nodebake.protocol.types import Json

_STORAGE = "node-restriction.kubernetes.io/storage"
_PLATFORM = ("kubernetes.io/os", "kubernetes.io/arch")
_OWN_LABELS = (ROLE_LABEL, _STORAGE, "kubernetes.io/hostname", "kubernetes.io/arch")  # prefixes


def fitting(spec: Json, nodes: Sequence[Node]) -> list[str]:
    """Return the names of the machines that neither labels nor taints rule out for the pod with this spec."""
    if name := spec.get("nodeName"):
        return [node.name for node in nodes if node.name == name]
    unknown = unknown_labels(spec, nodes)
    terms = [[(key, values) for key, values in term if key not in unknown] for term in _terms(spec)]
    return [
        node.name
        for node in nodes
        if all(_tolerates(spec, taint) for taint in node.taints) and any(_matches(node, term) for term in terms)
    ]


def unknown_labels(spec: Json, nodes: Sequence[Node]) -> list[str]:
    """Return the labels that a pod selects, and that only a controller could set."""
    selected = {key for term in _terms(spec) for key, _ in term if not key.startswith(_OWN_LABELS)}
    return sorted(selected - {"kubernetes.io/os", *(key for node in nodes for key, _ in node.labels)})


def has_platform(spec: Json, nodes: Sequence[Node]) -> bool:
    """Return whether any machine has an operating system and an architecture that a pod selects."""
    terms = [[(key, values) for key, values in term if key in _PLATFORM] for term in _terms(spec)]
    return any(_matches(node, term) for node in nodes for term in terms)


def _matches(node: Node, term: Sequence[tuple[str, Sequence[str]]]) -> bool:
    labels = {"kubernetes.io/hostname": node.name, "kubernetes.io/arch": node.arch, "kubernetes.io/os": "linux"}
    labels |= {**dict(node.labels), f"{ROLE_LABEL}{node.role}": ""}
    if node.storage is not None:
        labels[_STORAGE] = node.storage
    return all(key in labels and (labels[key] in values or not values) for key, values in term)


def _terms(spec: Json) -> list[list[tuple[str, list[str]]]]:
    """Return the pod's alternatives. Each lists labels with their permitted values. No values permit any value."""
    selector = [(key, [value]) for key, value in spec.get("nodeSelector", {}).items()]
    affinity = spec.get("affinity", {}).get("nodeAffinity", {})
    terms = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", [{}])
    alternatives = [term.get("matchExpressions", ()) for term in terms]
    return [
        [*selector, *((rule["key"], rule.get("values", [])) for rule in rules if rule["operator"] in ("In", "Exists"))]
        for rules in alternatives
    ]


def _tolerates(spec: Json, taint: str) -> bool:
    key, value, effect = re.split("[=:]", taint)
    return effect == "PreferNoSchedule" or any(
        (entry.get("key", key), entry.get("effect", effect)) == (key, effect)
        and (entry.get("operator", "Equal") != "Equal" or entry.get("value", "") == value)
        for entry in spec.get("tolerations", ())
    )
