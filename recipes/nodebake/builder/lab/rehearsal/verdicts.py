"""Judge the workloads, releases and objects of a rehearsal at one moment. No I/O."""

from __future__ import annotations

import base64
import gzip
import json
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import NamedTuple

from nodebake.builder.addons.storage.objects import STORAGE_CLASS
from nodebake.builder.checks.named_images import references
from nodebake.builder.lab.rehearsal import placement
from nodebake.builder.model.cluster import Cluster
from nodebake.protocol import workloads
from nodebake.protocol.image_names import containerd_name, is_valid, parse
from nodebake.protocol.rollout import PROBE
from nodebake.protocol.types import Json
from nodebake.protocol.workloads import condition

_STARTING = (None, "ContainerCreating", "PodInitializing")
_JOB_FAILURES = ("BackoffLimitExceeded", "DeadlineExceeded", "PodFailurePolicy", "FailedIndexes")  # reasons of Events


class Status(StrEnum):
    """The state of a row, from best to worst. WAITING is never a final result."""

    READY = "ready"
    UNTESTABLE = "not testable"
    WAITING = "waiting"
    FAILED = "failed"


class Verdict(NamedTuple):
    """One row of the result.

    Attributes:
        missing_images: Full references of the images that the build lacks.
        log_path: The API's URL path for the log of the container at fault.
        log: The last lines of that log.
    """

    status: Status
    reason: str = ""
    missing_images: Sequence[str] = ()
    log_path: str = ""
    log: Sequence[str] = ()

    @property
    def severity(self) -> int:
        return list(Status).index(self.status)


class Images(NamedTuple):
    """containerd's names of the images that the lab has, and of those that the site has only for arm64."""

    provided: Collection[str]
    foreign: Collection[str] = ()


@dataclass(frozen=True)
class Snapshot:
    """The objects that the lab's API server had at the time `now`. `site` is the real cluster, with all machines."""

    site: Cluster
    images: Images
    objects: Sequence[Json]
    now: datetime

    def verdicts(self) -> dict[str, Verdict]:
        """Return title -> verdict. Nodes and applied objects appear only if something is wrong with them."""
        rows = dict([*self._unapplied_objects(), *self._ended_jobs()])
        for node in self._unready_nodes():
            rows[_title(node)] = Verdict(Status.WAITING, condition(node, "Ready", "False").get("message", "not Ready"))
        hooks = []
        for item, pods in self._workloads():
            rows[_title(item)] = self._with_images(self._workload(item, pods), item, pods)
            if "helm.sh/hook" in item["metadata"].get("annotations", {}):
                hooks.append(item)
        outcomes = json.loads(self._config_map("nodebake-charts").get("data", {}).get("releases", "{}"))
        for chart in self.site.helm_charts:
            titles = [_title(hook) for hook in hooks if hook["metadata"]["namespace"] == chart.namespace]
            own_hooks = {title: rows[title] for title in titles}
            rows[f"Helm release {chart.title}"] = _release(outcomes.get(chart.title), own_hooks)
        rows.pop(f"DaemonSet kube-system/{PROBE}", None)  # it has pods only during an update
        return rows

    def injections(self, admit: Callable[[Json], Json]) -> Iterator[tuple[str, Verdict]]:
        """Yield the workloads whose next pod would lack an image. Their pods may be older than a sidecar's injector.

        Args:
            admit: Returns a pod as the API server would create it now.
        """
        for item, pods in self._workloads():
            for pod in pods[:1]:
                added = _images(admit(pod)) - _images(pod)
                if missing := [name for name in self._absent(added) if not self._excuse(name)]:
                    reason = f"new pods get the missing image {', '.join(missing)}"
                    yield _title(item), Verdict(Status.FAILED, reason, missing)

    def _all(self, *kinds: str, beside: Json | None = None) -> list[Json]:
        namespace = beside and beside["metadata"]["namespace"]
        items = (item for item in self.objects if item["kind"] in kinds)
        return [item for item in items if not namespace or item["metadata"]["namespace"] == namespace]

    def _events(self, field: str, value: str) -> list[Json]:
        """Return the Events about the objects with this kind or uid, oldest first."""
        events = (event for event in self._all("Event") if event["involvedObject"].get(field) == value)
        return sorted(events, key=lambda event: event.get("lastTimestamp") or "")

    def _ended_jobs(self) -> Iterator[tuple[str, Verdict]]:
        """Read Events, because Helm and ttlSecondsAfterFinished delete Jobs as soon as they end."""
        for event in self._events("kind", "Job"):
            title = _title({"kind": "Job", "metadata": event["involvedObject"]})
            if event.get("reason") == "Completed":
                yield title, Verdict(Status.READY, "completed")
            elif event.get("reason") in _JOB_FAILURES:
                yield title, Verdict(Status.FAILED, f"{event['reason']}: {event.get('message')}")

    def _config_map(self, name: str) -> Json:
        return next((item for item in self._all("ConfigMap") if item["metadata"]["name"] == name), {})

    def _unready_nodes(self) -> list[Json]:
        return [node for node in self._all("Node") if not condition(node, "Ready")]

    def _unapplied_objects(self) -> Iterator[tuple[str, Verdict]]:
        """Read the record of agent/controller/inventory_configmap.py."""
        record = self._config_map("nodebake-inventory")
        if not record or not record["data"]["plan"]:
            yield "Kubernetes objects", Verdict(Status.WAITING, "not applied yet")
            return
        refused = json.loads(gzip.decompress(base64.b64decode(record["binaryData"]["refused.json.gz"])))
        for title, reason in refused.items():
            yield title, Verdict(Status.FAILED, f"cannot apply it: {reason}")

    def _workloads(self) -> Iterator[tuple[Json, list[Json]]]:
        """Yield each workload with its pods. A pod that a custom controller or nobody owns is a workload itself."""
        owned = set()
        for item in self._all(*workloads.API_VERSIONS, "CronJob"):
            # Without its status, a finished pod belongs to its workload too.
            pods = [pod for pod in self._all("Pod", beside=item) if workloads.owns(item, {**pod, "status": {}})]
            owned |= set(map(_title, pods))
            yield item, [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        for pod in self._all("Pod"):
            if _title(pod) not in owned and "deletionTimestamp" not in pod["metadata"]:
                yield pod, [pod]

    def _workload(self, item: Json, pods: Sequence[Json]) -> Verdict:
        if condition(item, "Complete") or item["status"].get("phase") == "Succeeded":
            return Verdict(Status.READY, "completed")
        if item["kind"] == "CronJob":
            return Verdict(Status.UNTESTABLE, "runs on a schedule")
        is_pod = item["kind"] == "Pod"
        count = workloads.PodCount(1, 1) if is_pod else workloads.count_pods(item)
        current = [pod for pod in pods if is_pod or workloads.owns(item, pod)]
        active = [pod for pod in current if pod["status"].get("phase") != "Failed"]
        last_attempt = sorted(current, key=lambda pod: pod["metadata"]["creationTimestamp"])[-1:]
        current = active or last_attempt
        worst = max(map(self._pod, current), key=lambda verdict: verdict.severity, default=Verdict(Status.READY))
        if worst.status is not Status.READY:
            return worst
        if failure := condition(item, "ReplicaFailure") or condition(item, "Failed"):
            return Verdict(Status.FAILED, f"{failure.get('reason')}: {failure.get('message')}")
        if count.missing and not current and (warning := self._warning(item)):
            return Verdict(Status.FAILED, warning)
        if count.missing:
            return worst._replace(status=Status.WAITING, reason=workloads.explain(item, current))
        if not count.wanted:
            return Verdict(Status.UNTESTABLE, "wants no pod on the lab's machines")
        return Verdict(Status.READY)

    def _pod(self, pod: Json) -> Verdict:
        if not pod["spec"].get("nodeName"):
            return self._unscheduled(pod)
        log = "/api/v1/namespaces/{namespace}/pods/{name}/log?container=".format_map(pod["metadata"])
        containers = _containers(pod)
        for container in containers:
            name = container["name"]
            if crash := self._crash(container):
                reason = f"container {name} exited with code {crash['exitCode']} ({crash.get('reason')})"
                previous = "&previous=true" if "running" in container["state"] else ""
                return Verdict(Status.FAILED, reason, log_path=f"{log}{name}{previous}")
            waiting = container["state"].get("waiting", {})
            if waiting.get("reason") not in _STARTING:
                return Verdict(Status.FAILED, f"container {name}: {waiting['reason']}: {waiting.get('message', '')}")
        path = log + min(containers, key=lambda container: container["ready"])["name"] if containers else ""
        if workloads.is_serving(pod):
            return Verdict(Status.READY, log_path=path)
        warning = self._warning(pod)
        lacks_volume = warning.startswith("FailedMount") and not condition(pod, "PodReadyToStartContainers")
        status = Status.FAILED if lacks_volume or pod["status"].get("phase") == "Failed" else Status.WAITING
        return Verdict(status, f"{workloads.explain(pod, [pod])}. {warning}".strip(), log_path=path)

    def _crash(self, container: Json) -> Json:
        """Return a container's last crash, or {}. A restarted container has recovered once it outlives its last run."""
        state = container["state"]
        last: Json = container.get("lastState", {}).get("terminated", {})
        if ended := state.get("terminated"):
            return dict(ended) if ended["exitCode"] else {}
        if "running" not in state or not last:
            return last
        began, crashed = (datetime.fromisoformat(last.get(key) or str(self.now)) for key in ("startedAt", "finishedAt"))
        lifetime = crashed - began if began.timestamp() else timedelta()  # 1970 means that it could not start
        age = self.now - datetime.fromisoformat(state["running"]["startedAt"])
        return last if age < lifetime + timedelta(seconds=5) else {}

    def _unscheduled(self, pod: Json) -> Verdict:
        """Tell mistakes from what only the lab lacks: machines, devices, processors and disks."""
        if not placement.may_fit(pod["spec"], self.site.kubelets):
            return Verdict(Status.FAILED, "labels or taints keep the pod off all machines in the cluster file")
        classes = {item["metadata"]["name"]: item for item in self._all("StorageClass")}
        claims = {item["metadata"]["name"]: item for item in self._all("PersistentVolumeClaim", beside=pod)}
        sources = filter(None, (volume.get("persistentVolumeClaim") for volume in pod["spec"].get("volumes", ())))
        for name in (source["claimName"] for source in sources):
            if name not in claims:
                return Verdict(Status.FAILED, f"the claim {name} does not exist")
            storage_class = claims[name]["spec"].get("storageClassName", "")
            if claims[name]["status"].get("phase") == "Bound":
                continue
            if storage_class not in classes:
                return Verdict(Status.FAILED, f'the claim {name} needs the unknown StorageClass "{storage_class}"')
            if storage_class != STORAGE_CLASS:
                return Verdict(Status.UNTESTABLE, f"the StorageClass {storage_class} provides no volume in the lab")
        refusal = condition(pod, "PodScheduled", "False")
        is_final = refusal.get("reason") == "Unschedulable" and not self._unready_nodes()
        message = refusal.get("message", "not scheduled").partition(". ")[0]  # the rest is about preemption
        if unknown := placement.unknown_labels(pod["spec"], self.site.kubelets):
            message += f". The cluster file's labels lack {', '.join(unknown)}"
        return Verdict(Status.UNTESTABLE if is_final else Status.WAITING, message)

    def _with_images(self, verdict: Verdict, item: Json, pods: Sequence[Json]) -> Verdict:
        """Add the images that the lab lacks, also those of containers whose turn has not come."""
        if verdict.status is Status.READY:
            return verdict
        absent = set()
        for source in pods or [item]:  # webhooks may replace the images of a template
            started = {container["name"] for container in _containers(source) if container.get("imageID")}
            specs = [*source["spec"].get("initContainers", ()), *source["spec"].get("containers", ())]
            named = _images(source) - {spec["image"] for spec in specs if spec["name"] in started}
            absent |= {image for image in named if source["spec"].get("nodeName") or not self._is_ignored(image)}
        names = self._absent(absent)
        has_crashed = verdict.status is Status.FAILED and verdict.log_path
        if missing := [name for name in names if not self._excuse(name)]:
            also = f"; {verdict.reason}" if has_crashed else ""
            return Verdict(Status.FAILED, f"missing image {', '.join(missing)}{also}", missing, verdict.log_path)
        return Verdict(Status.UNTESTABLE, self._excuse(names[0])) if names and not has_crashed else verdict

    def _absent(self, images: Collection[str]) -> list[str]:
        return sorted(set(filter(is_valid, map(containerd_name, images))).difference(self.images.provided))

    def _excuse(self, name: str) -> str:
        """Return why only the lab lacks an image, or ""."""
        if name in self.images.foreign:
            return f"{name} needs an arm64 machine"
        return f"{name} needs the site's registry" if parse(name).registry in self.site.pulled_registries else ""

    def _is_ignored(self, image: str) -> bool:
        patterns = [pattern for chart in self.site.helm_charts for pattern in chart.ignored_images]
        patterns += [pattern for file in self.site.extra_objects for pattern in file.ignored_images]
        return any(fnmatchcase(name, pattern) for name in (image, containerd_name(image)) for pattern in patterns)

    def _warning(self, item: Json) -> str:
        """Return an object's last warning Event, or ""."""
        events = [event for event in self._events("uid", item["metadata"]["uid"]) if event.get("type") == "Warning"]
        return f"{events[-1].get('reason')}: {events[-1].get('message')}" if events else ""


def _release(outcome: Json | None, hooks: dict[str, Verdict]) -> Verdict:
    """Judge an entry of agent/controller/charts/ledger.py. Helm would take minutes to give up on a hook."""
    if outcome is None:
        return Verdict(Status.WAITING, "Helm has not started this release")
    if outcome["digest"]:
        return Verdict(Status.READY, "installed")
    for title, hook in sorted(hooks.items(), key=lambda entry: -entry[1].severity):
        if hook.status in (Status.FAILED, Status.UNTESTABLE):
            return Verdict(hook.status, f"the hook {title} does not complete")
    return Verdict(Status.FAILED, outcome["error"]) if outcome["error"] else Verdict(Status.WAITING, "Helm is running")


def _images(item: Json) -> set[str]:
    return {image for image, _, is_in_pod in references(item["spec"]) if is_in_pod}


def _containers(pod: Json) -> list[Json]:
    return [*pod["status"].get("initContainerStatuses", ()), *pod["status"].get("containerStatuses", ())]


def _title(item: Json) -> str:
    metadata = item["metadata"]
    return f"{item['kind']} {'/'.join(filter(None, (metadata.get('namespace'), metadata['name'])))}"
