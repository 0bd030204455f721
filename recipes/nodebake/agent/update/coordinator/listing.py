"""Read many Nodes, pods and workloads with few requests. The functions raise ApiError or OSError."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from ...kube.client import Api
from ...kube.resources import NODES

_WORKLOADS_PER_LIST = 100  # limits the length of a selector, and the number of pods in memory


class NodeNames(NamedTuple):
    """The names of all Nodes, and of those whose kubelet is silent."""

    joined: set[str]
    offline: set[str]


def node_names(api: Api) -> NodeNames:
    """List the Nodes."""
    names = NodeNames(set(), set())
    for node in api.items(NODES):
        names.joined.add(node["metadata"]["name"])
        if workloads.is_offline(node):
            names.offline.add(node["metadata"]["name"])
    return names


def workloads_at(api: Api, paths: Iterable[str]) -> Iterator[Json]:
    """Yield the existing workloads among the objects with these URL paths. Each kind in a namespace takes one list."""
    collections = defaultdict(set)
    for path in paths:
        collection, _, name = path.rpartition("/")
        collections[collection].add(name)
    for collection, names in collections.items():
        for kind, version in workloads.API_VERSIONS.items():
            if collection.startswith(f"/apis/{version}/") and collection.endswith(f"/{kind.lower()}s"):
                items = (item for item in api.items(collection) if item["metadata"]["name"] in names)
                yield from ({**item, "apiVersion": version, "kind": kind} for item in items)


def with_pods(api: Api, owners: Iterable[Json]) -> Iterator[tuple[Json, list[Json]]]:
    """Yield each workload with its pods.

    The API server searches the whole namespace for each list. So the workloads of a namespace share a list if they
    select by the same label keys. A list without a selector would also transfer the pods of all other workloads.
    """
    groups = defaultdict(list)
    for workload in owners:
        if "pods" in workload:  # CustomWorkload.summary
            yield workload, workload["pods"]
        else:
            groups[workload["metadata"]["namespace"], frozenset(_labels(workload))].append(workload)
    for (namespace, keys), group in groups.items():
        for start in range(0, len(group), _WORKLOADS_PER_LIST):
            yield from _list_pods(api, namespace, sorted(keys), group[start : start + _WORKLOADS_PER_LIST])


def _list_pods(
    api: Api, namespace: str, keys: Sequence[str], owners: Sequence[Json]
) -> Iterator[tuple[Json, list[Json]]]:
    values = {key: sorted({_labels(workload)[key] for workload in owners}) for key in keys}
    selector = ",".join(f"{key} in ({','.join(values[key])})" for key in keys)
    pods = defaultdict(list)  # by the values of their labels
    for pod in api.items(f"/api/v1/namespaces/{namespace}/pods", labelSelector=selector):
        pod["metadata"].pop("managedFields", None)  # these fields and the spec take most of a pod's memory
        pod["spec"] = {"nodeName": pod["spec"].get("nodeName")}
        pods[tuple(pod["metadata"]["labels"][key] for key in keys)].append(pod)
    for workload in owners:
        selected = pods[tuple(_labels(workload)[key] for key in keys)]
        yield workload, [pod for pod in selected if workloads.owns(workload, pod)]


def _labels(workload: Json) -> dict[str, str]:
    return dict(workload["spec"]["selector"].get("matchLabels", {}))
