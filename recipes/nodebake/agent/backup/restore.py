"""Bring data back into a claim's volume, from a control plane. replacement.py does the work on the volume's node."""

from __future__ import annotations

import logging
import shlex
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..backup_store import series
from ..backup_store.repository import Copy
from ..host.log import printable
from ..kube.client import Api, get_object
from ..kube.resources import VOLUMES
from ..volumes import swap
from ..volumes.calls import CloneHeld, Inspect, Move, Peek
from ..volumes.directory import EXISTING, LocalVolume
from ..volumes.set_aside import DELETED
from . import claim_pods, copy_to_node, hold_owner, node_client, node_launcher
from .set_aside_data import Kept

log = logging.getLogger(__name__)

Source = Copy | Kept | str | None  # str: a name in VolumeState.replaced, or EXISTING. None: an empty volume

PAGE = f"{paths.RUNBOOK}/restore-an-application.md"
_EMPTY = "empty"


@dataclass(frozen=True)
class VolumeState:
    """The state of a claim's volume on its node.

    Attributes:
        volume: The volume.
        is_lost: Its data is gone, or a restore was interrupted while it moved the data.
        is_inherited: It counts as lost, but has the data of another claim from before the machine's installation.
        pods: The pods that have it mounted, and are not ending.
        usable_bytes: The free space for new data.
        replaced: The names of the data that earlier restores have set aside, or that an interrupted one has taken.
        restored: The label_of() the data that an unfinished restore has put in place, or "".
        disk: A number that the volumes on one file system of a node share.
    """

    volume: LocalVolume
    is_lost: bool
    is_inherited: bool
    pods: list[Json]
    usable_bytes: int
    replaced: list[str]
    restored: str = ""
    disk: int = 0


def claim_path(name: str) -> str:
    """Return the URL path of the claim NAMESPACE/CLAIM."""
    namespace, _, claim = name.partition("/")
    return f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}"


def inspect(api: Api, claim: Json) -> VolumeState:
    """Ask the node about the volume of a bound claim."""
    volume = _volume_of(api, claim)
    facts = node_client.call(api, volume.node, Inspect(volume))
    pods = api.items(f"/api/v1/namespaces/{claim['metadata']['namespace']}/pods")
    users = [pod for pod in pods if pod["metadata"]["uid"] in facts.pods and not _is_ending(pod)]
    replaced = list(map(printable, facts.replaced))
    restored = printable(facts.restored, swap.MAX_LABEL)
    return VolumeState(
        volume, facts.is_lost, facts.is_inherited, users, facts.usable_bytes, replaced, restored, facts.disk
    )


def name_of(source: Copy | Kept | str) -> str:
    """Return the value of --copy that chooses this data."""
    if isinstance(source, Copy):
        return source.id
    return source.entry.name if isinstance(source, Kept) else source


def size_of(source: Source) -> int:
    """Return the bytes of the data, as far as they are known."""
    if isinstance(source, Kept):
        return source.entry.size or 0
    return source.size if isinstance(source, Copy) else 0


def label_of(source: Source) -> str:
    """Return the name by which a node recognizes data that it has restored already."""
    return _EMPTY if source is None else name_of(source)[: swap.MAX_LABEL]


def replace(api: Api, claim: Json, source: Source) -> list[str]:
    """Replace the data of a bound claim, and return a report.

    The node first waits for pods that are ending, and keeps new pods from starting until the data is complete.
    After downtime.begin(), the volume then stays held, and a repetition with the same source changes nothing.

    Args:
        api: A client with all permissions.
        claim: The claim.
        source: The new data.
    """
    volume = _volume_of(api, claim)
    manifest = get_object(api, f"{VOLUMES}/{volume.name}")
    label = label_of(source) if hold_owner.read(manifest) else ""
    log.info("replacing the data on %s, as soon as no pod has the volume mounted", volume.node)
    if isinstance(source, Kept) and source.can_move_to(volume):
        origin = "" if source.entry.volume == volume.path else source.entry.volume
        result = node_client.call(api, volume.node, Move(volume, source.entry.name, origin, label))
    elif isinstance(source, Copy | Kept):
        result = copy_to_node.deliver(api, volume, source, label)
    else:
        result = node_client.call(api, volume.node, Move(volume, source or "", "", label))
    if continued := _series_of(source, claim, manifest):
        series.record(api, claim, continued)
    lines = []
    if result.left_out:
        lines.append(f"These special files or attributes were left out: {printable(result.left_out, 1200)}")
    return lines + whereabouts("The replaced data", claims.name_of(claim), volume, result.replaced)


def clone(api: Api, claim: Json) -> list[str]:
    """Set a clone of a held claim's data aside, and return a report."""
    volume = _volume_of(api, claim)
    result = node_client.call(api, volume.node, CloneHeld(volume))
    return whereabouts("A clone of the newest data", claims.name_of(claim), volume, result.replaced)


def peek(api: Api, claim: Json, files: list[str]) -> dict[str, str]:
    """Return the answer to calls.Peek for a bound claim."""
    volume = _volume_of(api, claim)
    return node_client.call(api, volume.node, Peek(volume, files))


def is_in_service(api: Api, claim: Json) -> bool:
    """Return whether a claim has a volume that its pods can use as it is."""
    if not is_bound(claim):
        return False
    manifest = get_object(api, f"{VOLUMES}/{claim['spec']['volumeName']}")
    if hold_owner.read(manifest):
        return False
    return LocalVolume.of(manifest) is None or not inspect(api, claim).is_lost


def keep(api: Api, claim: Json) -> None:
    """Record that the operator has chosen the present data of a bound claim, and not that of an earlier claim."""
    manifest = get_object(api, f"{VOLUMES}/{claim['spec']['volumeName']}")
    series.record(api, claim, _series_of(EXISTING, claim, manifest))


def is_bound(claim: Json) -> bool:
    """Return whether a claim has a volume."""
    return bool(claim.get("status", {}).get("phase") == "Bound")


def bind(api: Api, claim: Json, preferred_node: str) -> Json:
    """Give a claim a volume, and return the bound claim. Local volumes are chosen only for a pod, so start one."""
    on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [preferred_node]}]}
    preference = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": on_node}]}
    metadata = claim["metadata"]
    log.info("waiting until the claim has a volume")
    container = {
        "name": "pause",
        "image": node_launcher.pause_image(api),
        "resources": {"limits": {"cpu": "100m", "memory": "32Mi"}},  # a ResourceQuota may require them
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    pod = {
        "affinity": {"nodeAffinity": preference},
        "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": metadata["name"]}}],
        "securityContext": {"runAsNonRoot": True, "runAsUser": 65535, "seccompProfile": {"type": "RuntimeDefault"}},
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
    }
    spec = {"backoffLimit": 0, "activeDeadlineSeconds": 150, "ttlSecondsAfterFinished": 0, "template": {"spec": pod}}

    def bound_claim() -> Json:
        current = get_object(api, claim_path(f"{metadata['namespace']}/{metadata['name']}"))
        return current if is_bound(current) else {}

    with node_launcher.job(api, metadata["namespace"], {"metadata": {"generateName": claim_pods.BINDER}, "spec": spec}):
        if bound := node_launcher.wait_for(bound_claim):
            return bound
    raise AgentError("the claim has got no volume", f"See `kubectl -n {metadata['namespace']} events`, and read {PAGE}")


def whereabouts(subject: str, name: str, volume: LocalVolume, places: list[str]) -> list[str]:
    """Return the lines that name the data which a node has set aside for the claim NAMESPACE/CLAIM."""
    lines = []
    for path in places:
        place = printable(path, 1000)
        lines.append(f"{subject} is on {volume.node} in {place}")
        entry = shlex.quote(Path(place).name)
        lines.append(f"  To get it back: kubectl nodebake restore {name} --copy {entry}")
        lines.append(f"  To delete it: kubectl nodebake free --node {volume.node} {entry}")
    return lines


def _series_of(source: Source, claim: Json, volume: Json) -> str:
    """Return the series that a claim continues with this data, or "" if the data is an earlier state of its own."""
    if isinstance(source, Copy):
        return source.continues or source.uid
    if isinstance(source, Kept) and source.entry.uid not in ("", claim["metadata"]["uid"]):
        return source.entry.uid
    if source is None or label_of(source).startswith((DELETED, EXISTING)):
        return series.continued_by(volume) or str(claim["metadata"]["uid"])
    return ""


def _is_ending(pod: Json) -> bool:
    return "deletionTimestamp" in pod["metadata"] or pod["status"].get("phase") in ("Succeeded", "Failed")


def _volume_of(api: Api, claim: Json) -> LocalVolume:
    volume = LocalVolume.of(get_object(api, f"/api/v1/persistentvolumes/{claim['spec']['volumeName']}"))
    if volume is None:
        raise AgentError("the claim has no local volume", f"Get the archive with --output FILE, and read {PAGE}")
    return volume
