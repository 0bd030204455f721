"""Keep what Kubernetes operators have created with a withdrawn update's code away from the returned data.

An operator creates a deleted pod again, so only the held volumes stop its custom resources. Their waiting pods are
replaced when the volumes are released (downtime.end), and by then the operator itself must have the earlier code.
The functions raise ApiError or OSError, and return the titles of what the caller has to wait for.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from http import HTTPStatus

from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from ...backup import claim_pods
from ...controller.inventory import title
from ...kube import custom_workloads
from ...kube.client import METADATA, Api, get_object, try_call
from . import listing

_GRACE_S = 30  # at most, for a pod without a claim
_WAIT_S = 45
_GONE = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT)


def unsettled_operators(api: Api, namespaces: Collection[str], since: float, offline: Collection[str]) -> Iterator[str]:
    """Yield the operators of the namespaces' data that are still going back, or have had no time to act since then.

    An operator with a claim in these namespaces can start only after the release, so newer_pods.py deals with it.
    """
    owners = [owner for name in namespaces for owner in custom_workloads.read(api, name).values() if owner.has_data]
    accounts = {(home, account) for _, home, account in custom_workloads.operators(api, owners)}
    candidates = [
        {**item, "apiVersion": "apps/v1", "kind": kind}
        for kind in ("Deployment", "StatefulSet")
        for item in (api.items(f"/apis/apps/v1/{kind.lower()}s") if accounts else ())
        if (item["metadata"]["namespace"], item["spec"]["template"]["spec"].get("serviceAccountName", "default"))
        in accounts
        and not (item["metadata"]["namespace"] in namespaces and custom_workloads.uses_claims(item["spec"]))
    ]
    for operator, pods in listing.with_pods(api, candidates):
        is_stable = all(
            workloads.is_serving(pod) and not workloads.instability(pod, since, time.time())
            for pod in pods
            if pod["spec"].get("nodeName") not in offline
        )
        if workloads.is_replacing_pods(operator) or not is_stable:
            yield f"the operator {title(operator)}"


def end(api: Api, held: Collection[str], offline: Collection[str]) -> list[str]:
    """Delete what no held volume renews: the custom resources' pods without claims, and their Jobs on held claims.

    The operators create again what the earlier code needs. So call this only once, just before the claims are released.
    """
    ending = {}
    for namespace in sorted({name.partition("/")[0] for name in held}):
        jobs = f"/apis/batch/v1/namespaces/{namespace}/jobs"
        for job in filter(workloads.custom_owner, api.items(jobs)):
            needed = claim_pods.needed_by({"metadata": job["metadata"], "spec": job["spec"]["template"]["spec"]})
            has_ended = workloads.condition(job, "Complete") or workloads.condition(job, "Failed")
            if not has_ended and not set(needed).isdisjoint(held):
                _delete(api, jobs, job, {"propagationPolicy": "Background"})
        pods = f"/api/v1/namespaces/{namespace}/pods"
        for pod in (pod for owner in custom_workloads.read(api, namespace).values() for pod in owner.pods):
            if not custom_workloads.uses_claims(pod["spec"]) and pod["spec"].get("nodeName") not in offline:
                grace_s = min(pod["spec"]["terminationGracePeriodSeconds"], _GRACE_S)
                ending[_delete(api, pods, pod, {"gracePeriodSeconds": grace_s})] = pod["metadata"]
    deadline = time.monotonic() + _WAIT_S
    while ending and time.monotonic() < deadline:
        time.sleep(0.5)
        uids = {path: get_object(api, path, METADATA).get("metadata", {}).get("uid") for path in ending}
        ending = {path: metadata for path, metadata in ending.items() if metadata["uid"] == uids[path]}
    return ["Pod {namespace}/{name}".format(**metadata) for metadata in ending.values()]


def _delete(api: Api, collection: str, item: Json, options: Json) -> str:
    """Return the object's URL path."""
    path = f"{collection}/{item['metadata']['name']}"
    try_call(api, "DELETE", path, {"preconditions": {"uid": item["metadata"]["uid"]}, **options}, tolerated=_GONE)
    return path
