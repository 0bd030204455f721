"""Replace the pods that run or mount other content than the target has under an image's tag.

Kubernetes compares only the names of images, so it replaces no pod when a tag gets new content.
The functions raise ApiError or OSError. `images` is always like Rollout.images.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from nodebake.protocol.images import image_names
from nodebake.protocol.kubernetes import workloads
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
    """A pod's metadata, and the name and pull policy of an image of which the pod has other content."""

    metadata: Json
    image: str
    policy: str


def outdated_pods(
    api: Api,
    images: Mapping[str, Sequence[str]],
    changed: Collection[str],
    is_new: Callable[[Json], bool] = lambda _: False,
) -> dict[Owner, list[OutdatedPod]]:
    """Return the outdated pods of all namespaces.

    Args:
        changed: The names of the images that are known to have new content. A pod that mounts one counts as outdated,
            because a volume's digest is in no status (ImageVolumeWithDigest is alpha in Kubernetes 1.37).
        is_new: Gets a pod's metadata, and returns whether the pod was created after that change.
    """
    outdated = defaultdict(list)
    for pod in api.items("/api/v1/pods", fieldSelector="status.phase!=Succeeded,status.phase!=Failed"):
        metadata = pod["metadata"]
        mounted = [(name, policy) for name, policy in _mounted_images(pod) if name in changed and not is_new(metadata)]
        for image, policy in (*_outdated_containers(pod, images), *mounted):
            if "deletionTimestamp" not in metadata:
                kind, name = workloads.workload_of(pod)
                outdated[Owner(kind, metadata["namespace"], name)].append(OutdatedPod(metadata, image, policy))
    return outdated


def _outdated_containers(pod: Json, images: Mapping[str, Sequence[str]]) -> Iterator[tuple[str, str]]:
    """Yield names of images with pull policies. A container's imageID names its manifest or its configuration."""
    statuses = {status["name"]: status for status in workloads.container_statuses(pod)}
    for container in (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"]):
        image = image_names.containerd_name(container["image"])
        digest = statuses.get(container["name"], {}).get("imageID", "").rpartition(":")[2]
        if image in images and digest and not digest.startswith(tuple(images[image])):
            yield image, container.get("imagePullPolicy", "")


def _mounted_images(pod: Json) -> Iterator[tuple[str, str]]:
    for volume in pod["spec"].get("volumes", ()):
        if reference := volume.get("image", {}).get("reference"):
            yield image_names.containerd_name(reference), volume["image"].get("pullPolicy", "")


def replace_pods(api: Api, images: Mapping[str, Sequence[str]], sequence: int, since: float) -> list[str]:
    """Restart each workload with outdated pods once, like `kubectl rollout restart`. Return what stays outdated.

    Args:
        sequence: ClusterTarget.sequence.
        since: When the last machine had the images, in seconds since 1970. A machine that was offline may have started
            a pod of a restarted workload before. Only such pods are evicted, so no pod is replaced again and again.
    """

    def is_new(metadata: Json) -> bool:
        # A restarted pod stays new, or each later wait would evict all replicas at once.
        is_restarted = metadata.get("annotations", {}).get(_RESTARTED) == str(sequence)
        return is_restarted or workloads.seconds(metadata["creationTimestamp"]) >= int(since)

    remaining = set()
    for owner, pods in outdated_pods(api, images, images.keys(), is_new).items():
        with suppress(ApiError):  # no tenant's webhook may stop an update
            if owner.is_restartable and _restart(api, owner, pods, str(sequence), since):
                continue
        remaining.add(owner)
    # A workload's status is newer than the first list, so its last old pod may be gone by now.
    outdated = outdated_pods(api, images, images.keys(), is_new) if remaining else {}
    return [
        f"{owner} (runs other content under the tag {pods[0].image})"
        for owner, pods in outdated.items()
        if owner in remaining
    ]


def _restart(api: Api, owner: Owner, pods: Sequence[OutdatedPod], stamp: str, since: float) -> bool:
    """Return whether the pods are being replaced."""
    path = f"/apis/apps/v1/namespaces/{owner.namespace}/{owner.kind.lower()}s/{owner.name}"
    workload = api.call("GET", path)
    if workload["spec"]["template"]["metadata"].get("annotations", {}).get(_RESTARTED) != stamp:
        patch = {"spec": {"template": {"metadata": {"annotations": {_RESTARTED: stamp}}}}}
        workload = api.call("PATCH", path, patch, kind=MERGE, query={"fieldManager": "nodebake-restart"})
    is_replacing = workloads.is_replacing_pods(workload)
    for metadata, _, _ in pods:
        is_restarted = metadata.get("annotations", {}).get(_RESTARTED) == stamp
        if is_restarted and workloads.seconds(metadata["creationTimestamp"]) < since:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": metadata["name"]}}
            with suppress(ApiError):  # a disruption budget forbids it
                api.call("POST", f"/api/v1/namespaces/{owner.namespace}/pods/{metadata['name']}/eviction", eviction)
                is_replacing = True
    return is_replacing
