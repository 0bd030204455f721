"""Read the claims that have a volume, with the result of their last copy, which is on the PersistentVolume."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime

from nodebake.protocol.backups import claims
from nodebake.protocol.backups.claims import Coverage, Method
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.types import Json

from ..kube.client import MERGE, Api, ApiError, get_object
from ..kube.resources import VOLUMES
from ..volumes.directory import LocalVolume

RESULT = "nodebake.local/backup-result"  # on the PersistentVolume, where no tenant can change it


@dataclass(frozen=True)
class Result:
    """The result of the last attempt to copy a claim. Times are seconds since 1970, or 0.

    Attributes:
        attempted: The time of the attempt.
        problem: Why the attempt has failed, or "".
        copied: The time of the last copy.
        is_consistent: Whether that copy is consistent.
        last_good: The description of the last good copy, or "".
        doubt: Why the last copy is not consistent, with the remedies, or "".
        unfinished_since: The beginning of the attempts whose data the next attempt can use, or 0.
        interval_s: The seconds between the copies of the claim's namespace, or 0 if they are unknown.
        has_predecessor: The target's index, which lacks the copies of 0.4.0, has data of another claim of this name.
        predecessor_copied: The time of the last such copy. Version 0.5.0 does not record it.
    """

    attempted: float = 0
    problem: str = ""
    copied: float = 0
    is_consistent: bool = True
    last_good: str = ""
    doubt: str = ""
    unfinished_since: float = 0
    interval_s: float = 0
    has_predecessor: bool = False
    predecessor_copied: float = 0


_RESULTS = Reader(dict[str, Result], f"the volume's annotation {RESULT}", "The next copy replaces the annotation")


@dataclass(frozen=True)
class Claim:
    """A bound claim, NAMESPACE/NAME, with its PersistentVolume and the pods that use the claim."""

    name: str
    manifest: Json
    volume: Json
    pods: list[Json]
    coverage: Coverage

    @property
    def uid(self) -> str:
        """The UID, which changes if the claim is created again."""
        return str(self.manifest["metadata"]["uid"])

    @property
    def namespace(self) -> str:
        """The name of the namespace."""
        return self.name.partition("/")[0]

    @property
    def is_covered(self) -> bool:
        """True if the backup copies the claim."""
        return self.coverage.method in (Method.COMMAND, Method.FILES)

    @property
    def result(self) -> Result:
        """The result of the last attempt. A volume that has changed its claim has none.

        An unreadable result counts as a failed attempt, so status reports it and the claim is copied again.
        """
        try:
            results = _RESULTS.parse(claims.annotations_of(self.volume).get(RESULT, "{}"))
        except UnreadableRecord as error:
            return Result(problem=str(error))
        return results.get(self.uid, Result())

    @property
    def last_time(self) -> float:
        """The time of the last copy, or else of the claim's creation, in seconds since 1970."""
        return self.result.copied or datetime.fromisoformat(self.manifest["metadata"]["creationTimestamp"]).timestamp()


def read(api: Api, has_target: bool, pods: Mapping[str, Iterable[Json]] | None = None) -> list[Claim]:
    """Return the claims that have a volume, sorted by name. `pods` has the pods by namespace, if they are known."""
    volumes = {volume["metadata"]["name"]: volume for volume in api.items(VOLUMES)}
    by_namespace = defaultdict(list)
    for manifest in api.items("/api/v1/persistentvolumeclaims"):
        if manifest["status"].get("phase") == "Bound" and manifest["spec"]["volumeName"] in volumes:
            by_namespace[manifest["metadata"]["namespace"]].append(manifest)
    found = []
    for namespace, manifests in by_namespace.items():
        known = _Pods(_pods(api, namespace) if pods is None else pods.get(namespace, ()), manifests)
        found += [_claim(item, volumes[item["spec"]["volumeName"]], known, has_target) for item in manifests]
    return sorted(found, key=lambda claim: claim.name)


def refreshed(api: Api, claim: Claim) -> Claim:
    """Return a claim with its present volume and pods."""
    volume = api.call("GET", f"{VOLUMES}/{claim.volume['metadata']['name']}")
    return _claim(claim.manifest, volume, _Pods(_pods(api, claim.namespace), [claim.manifest]), True)


def present_result(api: Api, claim: Claim) -> Result:
    """Return the result that a claim has now, even if its volume was deleted."""
    volume = get_object(api, f"{VOLUMES}/{claim.volume['metadata']['name']}")
    return replace(claim, volume=volume).result if volume else Result()


def record_result(api: Api, claim: Claim, result: Result) -> None:
    """Store the result of an attempt."""
    text = json.dumps({claim.manifest["metadata"]["uid"]: asdict(result)})
    path = f"{VOLUMES}/{claim.volume['metadata']['name']}"
    with suppress(ApiError):  # the volume may have been deleted. Otherwise status reports an overdue copy
        api.call("PATCH", path, {"metadata": {"annotations": {RESULT: text}}}, kind=MERGE)


def _pods(api: Api, namespace: str) -> Iterable[Json]:
    return api.items(f"/api/v1/namespaces/{namespace}/pods")


class _Pods:
    """The pods of a namespace that matter for some claims.

    Attributes:
        users: The name of a claim -> the pods that use the claim.
        owners: The name of a pod that owns a claim -> a list with that pod, if it exists.
    """

    def __init__(self, pods: Iterable[Json], manifests: Iterable[Json]) -> None:
        self.users: dict[str, list[Json]] = defaultdict(list)
        self.owners: dict[str, list[Json]] = {claims.owning_pod(manifest): [] for manifest in manifests}
        for pod in pods:
            sources = filter(None, (volume.get("persistentVolumeClaim") for volume in pod["spec"].get("volumes", ())))
            for name in {source["claimName"] for source in sources}:  # a pod can name one claim thousands of times
                self.users[name].append(pod)
            if pod["metadata"]["name"] in self.owners:
                self.owners[pod["metadata"]["name"]].append(pod)


def _claim(manifest: Json, volume: Json, pods: _Pods, has_target: bool) -> Claim:
    users = pods.users[manifest["metadata"]["name"]]
    related = [*users, *pods.owners[claims.owning_pod(manifest)]]
    coverage = claims.coverage(manifest, related, is_local=LocalVolume.of(volume) is not None, has_target=has_target)
    return Claim(claims.name_of(manifest), manifest, volume, users, coverage)
