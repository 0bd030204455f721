"""Tell the saved objects apart, order them, and find what their pods need. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import IntEnum

from nodebake.protocol.backups import claims
from nodebake.protocol.types import Json

from ...backup.claim_pods import BINDER
from ...backup.object_collector import is_custom
from ...backup_store.objects import State
from ...controller.charts.stored_release import HOOK
from ...controller.inventory import title
from ...controller.objects.data_objects import EXTENSIONS, api_group

CLAIM = "PersistentVolumeClaim"
DEFINITION = "CustomResourceDefinition.apiextensions.k8s.io"
RUNS_ONCE = ("Pod", "Job.batch")
SERVERS = ("Deployment.apps", "StatefulSet.apps", "DaemonSet.apps", "ReplicaSet.apps", "ReplicationController")
_WEBHOOKS = tuple(f"{kind}WebhookConfiguration.admissionregistration.k8s.io" for kind in ("Mutating", "Validating"))
WORKLOADS = (*RUNS_ONCE, *SERVERS, "CronJob.batch")
_FINISHED = ("complete", "completed", "succeeded", "finished", "done")


class Stage(IntEnum):
    """The order of a restore. No pod starts before its Secrets and its data are back."""

    FOUNDATION = 0
    SETTINGS = 1
    DATA = 2
    WORKLOADS = 3
    EXTENSIONS = 4  # a webhook refuses requests until its pods run


def kind_of(item: Json) -> str:
    """Return the kind with its API group, such as Deployment.apps."""
    return title(item).partition(" ")[0]


def stage_of(item: Json) -> Stage:
    """Return when an object is written. A custom resource counts as a workload, because its operator may start pods."""
    kind = kind_of(item)
    group = api_group(kind)
    if kind in ("Namespace", DEFINITION):
        return Stage.FOUNDATION
    if kind == CLAIM:
        return Stage.DATA
    if group in EXTENSIONS:
        return Stage.EXTENSIONS
    return Stage.WORKLOADS if kind in WORKLOADS or is_custom(item) else Stage.SETTINGS


def option_for(item: Json) -> str:
    """Return the value of --without that names an object."""
    if kind_of(item) == CLAIM:
        return claims.name_of(item)
    return f"{item['kind'].lower()}/{item['metadata']['name']}"


def must_not_run_again(item: Json) -> bool:
    """Return True for a Job or a pod that was a hook of Helm."""
    return kind_of(item) in RUNS_ONCE and HOOK in claims.annotations_of(item)


def is_finished_request(item: Json, state: State) -> bool:
    """Return True for a custom resource that has asked its operator to do something once.

    The operator may do that again before the status is back. An order to restore counts even without a status, because
    it would overwrite the restored data. Whatever has pods or a schedule is no request.
    """
    spec = item.get("spec")
    if not is_custom(item) or state.has_pods or (isinstance(spec, dict) and spec.get("schedule")):
        return False
    conditions = state.status.get("conditions")
    entries = [entry for entry in conditions if isinstance(entry, dict)] if isinstance(conditions, list) else []
    words = [state.status.get("phase"), state.status.get("state")]
    words += [entry.get("type") for entry in entries if entry.get("status") == "True"]
    return item["kind"].endswith("Restore") or any(str(word).lower() in _FINISHED for word in words)


def has_webhooks(item: Json) -> bool:
    """Return True for a configuration of admission webhooks."""
    return kind_of(item) in _WEBHOOKS and bool(item.get("webhooks"))


def is_helper(item: Json) -> bool:
    """Return True for an object that a restore creates for a moment. See claim_pods.py."""
    name: str = item["metadata"]["name"]
    return kind_of(item) in ("Job.batch", "ResourceQuota") and f"{name}-".startswith(BINDER)


def needed_by(items: Iterable[Json]) -> set[str]:
    """Return the titles of the Secrets, ConfigMaps, ServiceAccounts and claims that the workloads' pods use."""
    workloads = [item for item in items if kind_of(item) in WORKLOADS]
    return {f"{kind} {item['metadata']['namespace']}/{name}" for item in workloads for kind, name in _references(item)}


def _references(workload: Json) -> Iterator[tuple[str, str]]:
    spec = workload["spec"]
    first = spec.get("ordinals", {}).get("start", 0)
    for template in spec.get("volumeClaimTemplates", ()):
        for ordinal in range(first, first + min(spec.get("replicas", 1), 1000)):  # a tenant can ask for billions
            yield CLAIM, f"{template['metadata'].get('name')}-{workload['metadata']['name']}-{ordinal}"
    spec = spec.get("jobTemplate", workload)["spec"]
    pod = spec["template"]["spec"] if "template" in spec else spec
    yield "ServiceAccount", pod.get("serviceAccountName", "default")
    yield from (("Secret", entry.get("name", "")) for entry in pod.get("imagePullSecrets", ()))
    sources = list(pod.get("volumes", ()))
    sources += [source for volume in sources for source in volume.get("projected", {}).get("sources") or ()]
    for container in (*pod.get("initContainers", ()), *pod["containers"]):
        sources += container.get("envFrom", ())
        sources += [variable.get("valueFrom", {}) for variable in container.get("env", ())]
    for source in sources:
        for key, reference in source.items():
            if key == "persistentVolumeClaim":
                yield CLAIM, reference["claimName"]
            elif key in ("secret", "secretRef", "secretKeyRef"):
                yield "Secret", reference.get("secretName") or reference.get("name", "")
            elif key in ("configMap", "configMapRef", "configMapKeyRef"):
                yield "ConfigMap", reference.get("name", "")
