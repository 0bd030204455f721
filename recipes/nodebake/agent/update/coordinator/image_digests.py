"""Replace the pods that run other content than the target has under their image's tag.

Kubernetes compares only the names of images, so it replaces no pod when a tag gets new content.
The functions raise ApiError or OSError. `images` is always like Rollout.images.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from nodebake.protocol import image_names, workloads
from nodebake.protocol.types import Json

from ...host.log import printable
from ...kube.client import MERGE, Api, ApiError

_RESTARTED = "nodebake.local/restarted"  # annotation of a pod template: ClusterTarget.sequence
_RESTARTABLE = ("Deployment", "StatefulSet", "DaemonSet")


class Owner(NamedTuple):
    """A pod's workload, or the pod itself if it has none."""

    kind: str
    namespace: str
    name: str

    def __str__(self) -> str:
        return printable(f"{self.kind} {self.namespace}/{self.name}")

    @property
    def is_restartable(self) -> bool:
        """True if a change of the workload's pod template replaces its pods."""
        return self.kind in _RESTARTABLE


class OutdatedPod(NamedTuple):
    """A pod's metadata, and the name of an image of which the pod runs other content."""

    metadata: Json
    image: str


def outdated_pods(api: Api, images: Mapping[str, Sequence[str]]) -> dict[Owner, list[OutdatedPod]]:
    """Return the outdated pods of all namespaces. A container's imageID names its manifest or its configuration."""
    outdated = defaultdict(list)
    for pod in api.items("/api/v1/pods", fieldSelector="status.phase!=Succeeded,status.phase!=Failed"):
        metadata = pod["metadata"]
        statuses = {status["name"]: status for status in workloads.container_statuses(pod)}
        for container in (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"]):
            image = image_names.containerd_name(container["image"])
            digest = statuses.get(container["name"], {}).get("imageID", "").rpartition(":")[2]
            is_outdated = image in images and digest and not digest.startswith(tuple(images[image]))
            if is_outdated and "deletionTimestamp" not in metadata:
                kind, name = workloads.workload_of(pod)
                outdated[Owner(kind, metadata["namespace"], name)].append(OutdatedPod(metadata, image))
    return outdated


def replace_pods(api: Api, images: Mapping[str, Sequence[str]], sequence: int, since: float) -> list[str]:
    """Restart each workload with outdated pods once, like `kubectl rollout restart`. Return what stays outdated.

    Args:
        sequence: ClusterTarget.sequence.
        since: When the last machine had the images, in seconds since 1970. A machine that was offline may have started
            a pod of a restarted workload before. Only such pods are evicted, so no pod is replaced again and again.
    """
    remaining = []
    for owner, pods in outdated_pods(api, images).items():
        with suppress(ApiError):  # no tenant's webhook may stop an update
            if owner.is_restartable and _restart(api, owner, pods, str(sequence), since):
                continue
        remaining.append(f"{owner} (runs other content under the tag {pods[0].image})")
    return remaining


def _restart(api: Api, owner: Owner, pods: Sequence[OutdatedPod], stamp: str, since: float) -> bool:
    """Return whether the pods are being replaced."""
    path = f"/apis/apps/v1/namespaces/{owner.namespace}/{owner.kind.lower()}s/{owner.name}"
    workload = api.call("GET", path)
    if workload["spec"]["template"]["metadata"].get("annotations", {}).get(_RESTARTED) != stamp:
        patch = {"spec": {"template": {"metadata": {"annotations": {_RESTARTED: stamp}}}}}
        workload = api.call("PATCH", path, patch, kind=MERGE, query={"fieldManager": "nodebake-restart"})
    is_replacing = bool(workloads.count_pods(workload).missing)
    for metadata, _ in pods:
        is_restarted = metadata.get("annotations", {}).get(_RESTARTED) == stamp
        if is_restarted and workloads.seconds(metadata["creationTimestamp"]) < since:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": metadata["name"]}}
            with suppress(ApiError):  # a disruption budget forbids it
                api.call("POST", f"/api/v1/namespaces/{owner.namespace}/pods/{metadata['name']}/eviction", eviction)
                is_replacing = True
    return is_replacing
