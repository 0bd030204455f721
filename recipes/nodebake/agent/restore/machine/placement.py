"""Choose the node for volumes that move. The scheduler cannot help, because a pod follows its bound volumes.

The rules are the scheduler's hard ones, except topology spread constraints and host ports. See
https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.quantities import to_bytes
from nodebake.protocol.types import Json

from ...backup import node_client
from ...host.log import abbreviate, printable
from ...kube.as_node import is_ready
from ...kube.client import Api, get_object
from ...kube.resources import NAMESPACE, NODES, ROLE
from ...volumes.calls import Inspect
from ...volumes.directory import LocalVolume

_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


@dataclass(frozen=True)
class _Neighbour:
    """The part of a pod on a node that matters to other pods."""

    node: str
    namespace: str
    labels: Mapping[str, str]
    avoids: list[Json]

    @classmethod
    def of(cls, pod: Json, node: str) -> _Neighbour:
        return cls(
            node, pod["metadata"]["namespace"], pod["metadata"].get("labels", {}), _terms(pod, "podAntiAffinity")
        )


class Placement:
    """The nodes other than `machine`, with their pods and with what place() has given them."""

    def __init__(self, api: Api, machine: str) -> None:
        self._api = api
        self._nodes: dict[str, Json] = {
            node["metadata"]["name"]: node for node in api.items(NODES) if node["metadata"]["name"] != machine
        }
        self._neighbours: list[_Neighbour] = []
        self._requested: dict[str, Counter[str]] = defaultdict(Counter)
        self._planned_bytes: Counter[str] = Counter()
        for pod in api.items("/api/v1/pods"):
            if claims.is_active(pod) and pod["spec"].get("nodeName") in self._nodes:
                self._add(pod, pod["spec"]["nodeName"])

    def place(self, pods: Sequence[Json], others: Iterable[Json], volume: LocalVolume, size: int) -> str:
        """Return the fitting node with the most free memory, or raise AgentError.

        Volumes without pods all get the first fitting node, because a later pod of an operator may need several.

        Args:
            pods: The pods that need the volumes.
            others: The PersistentVolumes of these pods that do not move.
            volume: One of the volumes that move.
            size: The bytes of all volumes that move.
        """
        selectors = [other["spec"].get("nodeAffinity", {}).get("required") for other in others]
        reasons = []
        names = sorted(self._nodes)
        if pods:
            names.sort(key=lambda name: (-self._free(name, "memory"), self._planned_bytes[name]))
        for name in names:
            if reason := self._objection(name, pods, selectors) or self._lack_of_room(name, volume, size):
                reasons.append(f"{name} {reason}")
                continue
            self._planned_bytes[name] += size
            for pod in pods:
                self._add(pod, name)
            return name
        problem = printable(f"no other node fits: {abbreviate(reasons) or 'the cluster has none'}", 2000)
        raise AgentError(problem, "Change that, and run the command again")

    def _add(self, pod: Json, node: str) -> None:
        self._neighbours.append(_Neighbour.of(pod, node))
        self._requested[node].update(_requests([pod]))

    def _free(self, name: str, resource: str) -> float:
        allocatable = self._nodes[name]["status"].get("allocatable", {}).get(resource, "0")
        return _thousandths(allocatable) - self._requested[name][resource]

    def _objection(self, name: str, pods: Sequence[Json], volume_selectors: Iterable[Json | None]) -> str:
        node = self._nodes[name]
        if not is_ready(node) or node["spec"].get("unschedulable"):
            return "is cordoned or not Ready"
        if not all(_selects_node(selector, node) for selector in volume_selectors):
            return "cannot reach another volume of the pod"
        for pod in pods:
            spec = pod["spec"]
            affinity = spec.get("affinity", {}).get("nodeAffinity", {}).get(_REQUIRED)
            if not (
                _selects({"matchLabels": spec.get("nodeSelector", {})}, _labels(node)) and _selects_node(affinity, node)
            ):
                return "does not match the pod's node selector or affinity"
            for taint in node["spec"].get("taints", ()):
                is_tolerated = any(_tolerates(rule, taint) for rule in spec.get("tolerations", ()))
                if taint["effect"] != "PreferNoSchedule" and not (is_tolerated and self._may_tolerate(pod, node)):
                    return f"has the taint {taint['key']}"
            if not self._suits_neighbours(pod, name):
                return "is ruled out by a pod affinity or anti-affinity"
        lacking = [
            resource for resource, amount in _requests(pods).items() if amount and amount > self._free(name, resource)
        ]
        return f"has too little {lacking[0]}" if lacking else ""

    def _may_tolerate(self, pod: Json, node: Json) -> bool:
        """Only privileged namespaces may use a tainted control plane. See builder/render/admission.py."""
        namespace = pod["metadata"]["namespace"]
        if f"{ROLE}control-plane" not in _labels(node) or namespace == NAMESPACE:
            return True
        labels = _labels(get_object(self._api, f"/api/v1/namespaces/{namespace}"))
        return labels.get("pod-security.kubernetes.io/enforce") == "privileged"

    def _suits_neighbours(self, pod: Json, name: str) -> bool:
        own = _Neighbour.of(pod, name)

        def is_near(term: Json, other: _Neighbour) -> bool:
            domain = _labels(self._nodes[name]).get(term["topologyKey"])
            return domain is not None and domain == _labels(self._nodes[other.node]).get(term["topologyKey"])

        for other in self._neighbours:
            for first, second in ((own, other), (other, own)):
                if any(_names(term, first, second) and is_near(term, other) for term in first.avoids):
                    return False
        for term in _terms(pod, "podAffinity"):
            wanted = [other for other in self._neighbours if _names(term, own, other)]
            if wanted and not any(is_near(term, other) for other in wanted):
                return False
        return True

    def _lack_of_room(self, name: str, volume: LocalVolume, size: int) -> str:
        try:
            usable_bytes = node_client.call(self._api, name, Inspect(replace(volume, node=name))).usable_bytes
        except AgentError as error:
            return f"cannot be asked ({error.problem})"
        missing_bytes = self._planned_bytes[name] + size - usable_bytes
        return f"lacks {missing_bytes / 1e6 + 1:.0f} MB of disk" if missing_bytes > 0 else ""


def _labels(item: Json) -> Mapping[str, str]:
    return dict(item["metadata"].get("labels", {}))


def _terms(pod: Json, kind: str) -> list[Json]:
    return list(pod["spec"].get("affinity", {}).get(kind, {}).get(_REQUIRED, ()))


def _thousandths(quantity: str) -> int:
    return round(to_bytes(quantity) * 1000)


def _requests(pods: Iterable[Json]) -> Counter[str]:
    total: Counter[str] = Counter()
    for container in (container for pod in pods for container in pod["spec"]["containers"]):
        resources = container.get("resources", {})
        requests = resources.get("limits", {}) | resources.get("requests", {})  # only a pod has the defaults
        total.update({name: _thousandths(quantity) for name, quantity in requests.items()})
    return total


def _tolerates(rule: Json, taint: Json) -> bool:
    has_value = rule.get("operator") == "Exists" or rule.get("value", "") == taint.get("value", "")
    return has_value and all(rule.get(part) in (None, "", taint[part]) for part in ("key", "effect"))


def _names(term: Json, owner: _Neighbour, other: _Neighbour) -> bool:
    """Return whether an affinity term of `owner` is about `other`. A namespace selector counts as all namespaces."""
    is_in_scope = "namespaceSelector" in term or other.namespace in (term.get("namespaces") or [owner.namespace])
    return is_in_scope and "labelSelector" in term and _selects(term["labelSelector"], other.labels)


def _selects_node(selector: Json | None, node: Json) -> bool:
    fields = {"metadata.name": node["metadata"]["name"]}
    return selector is None or any(
        term and _selects(term, _labels(node)) and all(_holds(rule, fields) for rule in term.get("matchFields", ()))
        for term in selector["nodeSelectorTerms"]
    )


def _selects(selector: Json, labels: Mapping[str, str]) -> bool:
    has_labels = selector.get("matchLabels", {}).items() <= labels.items()
    return has_labels and all(_holds(rule, labels) for rule in selector.get("matchExpressions", ()))


def _holds(rule: Json, labels: Mapping[str, str]) -> bool:
    value = labels.get(rule["key"])
    match rule["operator"]:
        case "In" | "NotIn":
            return (value in rule["values"]) is (rule["operator"] == "In")
        case "Exists" | "DoesNotExist":
            return (value is not None) is (rule["operator"] == "Exists")
    try:
        difference = int(value or "") - int(rule["values"][0])
    except ValueError:
        return False
    return difference > 0 if rule["operator"] == "Gt" else difference < 0
