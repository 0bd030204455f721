"""Find the pods that use a namespace's claims, or that their workloads will create. Claims are NAMESPACE/CLAIM."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from nodebake.protocol.backups import claims
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from ...backup_store.bound_claims import Claim
from ...host.log import printable
from ...kube.client import Api

_KINDS = {"StatefulSet": "apps/v1", "Deployment": "apps/v1", "CronJob": "batch/v1"}


def claims_of(pod: Json) -> set[str]:
    """Return a pod's claims, without its ephemeral volumes, which the next pod gets anew."""
    sources = filter(None, (volume.get("persistentVolumeClaim") for volume in pod["spec"].get("volumes", ())))
    return {f"{pod['metadata']['namespace']}/{source['claimName']}" for source in sources}


class Users:
    """The users of the claims in one namespace, whose bound claims are `bound`."""

    def __init__(self, api: Api, namespace: str, bound: Collection[str]) -> None:
        self._bound = bound
        self._workloads = {
            (kind, item["metadata"]["name"]): item
            for kind, version in _KINDS.items()
            for item in api.items(f"/apis/{version}/namespaces/{namespace}/{kind.lower()}s")
        }
        self._existing = [pod for pod in api.items(f"/api/v1/namespaces/{namespace}/pods") if claims.is_active(pod)]
        names = {pod["metadata"]["name"] for pod in self._existing}
        active = {workloads.workload_of(pod) for pod in self._existing}
        # An evicted pod stays until its dead node is taken out of service, and must not count beside its successor.
        staying = [claims_of(pod) for pod in self._existing if "deletionTimestamp" not in pod["metadata"]]
        self._pods = [
            pod for pod in self._existing if "deletionTimestamp" not in pod["metadata"] or claims_of(pod) not in staying
        ]
        for (kind, name), item in self._workloads.items():
            for pod in self._future_pods(kind, item):
                exists = pod["metadata"]["name"] in names if kind == "StatefulSet" else (kind, name) in active
                if node := pod["spec"].get("nodeName"):  # an existing pod does not show that it was not scheduled
                    pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": node}
                if node or not exists:
                    self._pods.append(pod)

    def of(self, names: Collection[str]) -> list[Json]:
        """Return the pods that need one of these claims."""
        return [pod for pod in self._pods if not claims_of(pod).isdisjoint(names)]

    def group(self, name: str, among: Collection[str]) -> set[str]:
        """Return a claim, and those of `among` that pods tie to the same node."""
        group = {name}
        while more := {other for pod in self.of(group) for other in claims_of(pod) if other in among} - group:
            group |= more
        return group

    def other_member(self, claim: Claim, lost: Collection[str]) -> str:
        """Describe a pod of the claim's StatefulSet or custom resource that still has its data, or return "".

        A member that is not ready counts too, because it may only lack a majority.
        """
        owners = {self._owner_of(pod) for pod in self.of([claim.name])} | {
            _title(workloads.custom_owner(claim.manifest))
        }
        for pod in self._existing:
            needed = claims_of(pod)
            if self._owner_of(pod) in owners - {""} and needed.isdisjoint(lost) and not needed.isdisjoint(self._bound):
                return printable(f"the pod {pod['metadata']['name']} of the {self._owner_of(pod)}", 600)
        return ""

    def _owner_of(self, pod: Json) -> str:
        kind, name = workloads.workload_of(pod)
        if resource := workloads.custom_owner(pod) or workloads.custom_owner(self._workloads.get((kind, name), {})):
            return _title(resource)
        return f"{kind} {name}" if kind == "StatefulSet" else ""

    def _future_pods(self, kind: str, item: Json) -> Iterator[Json]:
        """Yield a workload's template as a pod. A StatefulSet has one for each ordinal that has a claim."""
        name = item["metadata"]["name"]
        template = item["spec"].get("jobTemplate", item)["spec"]["template"]
        prefixes = [f"{claim['metadata'].get('name')}-{name}" for claim in item["spec"].get("volumeClaimTemplates", ())]
        pattern = re.compile(rf"[^/]+/(?:{'|'.join(map(re.escape, prefixes))})-(\d+)")
        for ordinal in {match[1] for match in map(pattern.fullmatch, self._bound) if match} or {"0"}:
            own = [{"persistentVolumeClaim": {"claimName": f"{prefix}-{ordinal}"}} for prefix in prefixes]
            metadata = {
                "namespace": item["metadata"]["namespace"],
                "name": f"{name}-{ordinal}",
                "labels": template.get("metadata", {}).get("labels", {}),
                "ownerReferences": [{"apiVersion": _KINDS[kind], "kind": kind, "name": name, "controller": True}],
            }
            yield {
                "metadata": metadata,
                "spec": template["spec"] | {"volumes": [*template["spec"].get("volumes", ()), *own]},
            }


def _title(owner: Json) -> str:
    return f"{owner['kind']} {owner['name']}" if owner else ""
