"""Judge the workloads, releases and objects of a rehearsal at one moment. No I/O."""

import base64
import gzip
import json
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import cached_property
from math import ceil
from typing import NamedTuple

from nodebake.builder.addons.storage.objects import STORAGE_CLASS
from nodebake.builder.checks.objects.named_images import references
from nodebake.builder.lab.rehearsal import dead_ends, placement
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.resources import ADDON_LABEL
from nodebake.builder.render import kinds
from nodebake.protocol.images.image_names import containerd_name, is_valid, parse
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.kubernetes.workloads import condition, container_statuses, seconds
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import CONFIG_MAP, PROBE, Rollout

ROLLOUT = "nodebake update"  # the title of the row for the update and its rollback
_STARTING = (None, "ContainerCreating", "PodInitializing")
_EVENT_DELAY_S = 3
_LONG_RUN_S = 25  # after a shorter run, a restarted container recovers within the retry that Settling waits for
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
        is_final: No retry is pending that could end the failure.
        probe_wait: Seconds until the liveness probes of a ready workload have had the chance to fail.
        is_recovering: The workload is ready, and waits only for a container to outlast the run before its one restart.
        started_images: In the row of a controller that has worked, the images that it has chosen.
    """

    status: Status
    reason: str = ""
    missing_images: Sequence[str] = ()
    log_path: str = ""
    log: Sequence[str] = ()
    is_final: bool = False
    probe_wait: int = 0
    is_recovering: bool = False
    started_images: Sequence[str] = ()

    @property
    def severity(self) -> int:
        return list(Status).index(self.status)


class SiteState(NamedTuple):
    """The earlier or the current state of a site.

    Attributes:
        cluster: The real cluster, with all machines.
        images: containerd's names of the images that the lab has.
        foreign_images: Those that the site has only for arm64.
        changed_at: When the last rollout or seed Job ended, in seconds since 1970. Either may break a running pod.
        controllers: The names from controller_images.find().
    """

    cluster: Cluster
    images: Collection[str]
    foreign_images: Collection[str] = ()
    changed_at: float = 0
    controllers: Sequence[str] = ()


@dataclass(frozen=True)
class Snapshot:
    """The objects that the lab's API server had at the time `now`.

    Attributes:
        objects: Those of Kubernetes' own kinds.
        custom: The custom resources, whose kinds may have the same names.
        unlisted: kubectl's error if some custom resources are missing from `custom`.
    """

    state: SiteState
    objects: Sequence[Json]
    now: datetime
    custom: Sequence[Json] = ()
    unlisted: str = ""

    @property
    def site(self) -> Cluster:
        return self.state.cluster

    @property
    def rollout(self) -> Rollout | None:
        """The last update or rollback."""
        text = self._config_map(CONFIG_MAP).get("data", {}).get("rollout")
        return Rollout.parse(json.loads(text)) if text else None

    def verdicts(self) -> dict[str, Verdict]:
        """Return title -> verdict. Other built-in kinds than workloads appear only if something is wrong."""
        rows = dict([*self._unapplied_objects(), *self._ended_jobs(), *self._dead_ends()])
        for node in self._unready_nodes():
            rows[title_of(node)] = Verdict(
                Status.WAITING, condition(node, "Ready", "False").get("message", "not Ready")
            )
        hooks = []
        for item, pods in self.workloads():
            verdict = self._with_images(self._workload(item, pods), item, pods)
            if verdict.status is Status.READY and ADDON_LABEL not in item["metadata"].get("labels", {}):
                verdict = verdict._replace(probe_wait=max(map(self._probe_wait, pods), default=0))
            has_ended = bool(condition(item, "Failed")) or item["status"].get("phase") == "Failed"
            rows[title_of(item)] = verdict._replace(is_final=verdict.is_final or has_ended)
            if "helm.sh/hook" in item["metadata"].get("annotations", {}):
                hooks.append(item)
        outcomes = json.loads(self._config_map("nodebake-charts").get("data", {}).get("releases", "{}"))
        for chart in self.site.helm_charts:
            titles = [title_of(hook) for hook in hooks if hook["metadata"]["namespace"] == chart.namespace]
            own_hooks = {title: rows[title] for title in titles}
            rows[f"Helm release {chart.title}"] = _release(outcomes.get(chart.title), own_hooks)
        for item in self.all("CronJob"):
            rows[title_of(item)] = rows.pop(title_of(job_of(item)), rows[title_of(item)])
            scheduled = (
                re.escape(title_of({**item, "kind": "Job"})) + r"-\d{8,}"
            )  # these may run in the middle of a step
            rows = {title: row for title, row in rows.items() if not re.fullmatch(scheduled, title)}
        rows.pop(f"DaemonSet kube-system/{PROBE}", None)  # it has pods only during an update
        return rows | dict(self._custom_resources(rows))

    def owner_of(self, item: Json) -> Json:
        """Return the custom resource that owns an object, or {}."""
        uid = workloads.custom_owner(item).get("uid")
        return next((owner for owner in self.custom if owner["metadata"]["uid"] == uid), {}) if uid else {}

    def definition_of(self, resource: Json) -> Json:
        """Return the CustomResourceDefinition of an item of `custom`."""
        return self._definitions[kinds.group_kind(resource)]

    @cached_property
    def _definitions(self) -> dict[tuple[str, str], Json]:
        items = self.all("CustomResourceDefinition")
        return {(item["spec"]["group"], item["spec"]["names"]["kind"]): item for item in items}

    def _custom_resources(self, rows: Mapping[str, Verdict]) -> Iterator[tuple[str, Verdict]]:
        """Yield the custom resources that report whether they are ready, or should. An owner stands for its parts."""
        if self.unlisted:
            yield "Custom resources", Verdict(Status.WAITING, f"cannot list them: {self.unlisted}")
        parts = defaultdict(list)
        for item, _ in self.workloads():
            if title_of(item) in rows and rows[title_of(item)].status in (Status.FAILED, Status.UNTESTABLE):
                parts[workloads.custom_owner(item).get("uid")].append(title_of(item))
        for item in self.custom:
            verdict = _readiness(item, self.definition_of(item))
            if not verdict or self.owner_of(item) or "deletionTimestamp" in item["metadata"]:
                continue
            if verdict.status is Status.WAITING and (titles := parts[item["metadata"]["uid"]]):
                worst = max(titles, key=lambda title: rows[title].severity)  # the lab may only lack a machine
                verdict = Verdict(rows[worst].status, f"waits for {worst}", is_final=True)
            yield kinds.title(item), verdict

    def absent_images(self, objects: Sequence[Json]) -> list[str]:
        """Return the images of these objects that the lab lacks."""
        return self._absent({image for image, _, is_in_pod in references(list(objects)) if is_in_pod})

    def injections(self, admit: Callable[[Json], Json]) -> Iterator[tuple[str, Verdict]]:
        """Yield the workloads whose next pod would lack an image. Their pods may be older than a sidecar's injector.

        Args:
            admit: Returns a pod as the API server would create it now.
        """
        titles = self.verdicts().keys()
        for item, pods in self.workloads():
            for pod in pods[:1] if title_of(item) in titles else ():
                added = images_of(admit(pod)) - images_of(pod)
                if missing := [name for name in self._absent(added) if not self._excuse(name)]:
                    reason = f"new pods get the missing image {', '.join(missing)}"
                    yield title_of(item), Verdict(Status.FAILED, reason, missing)

    def strict_budgets(self, nodes: Collection[str]) -> list[str]:
        """Return the PodDisruptionBudgets that would hold a pod on these machines even if all replicas were ready."""
        titles = set()
        for item, pods in self.workloads():
            held = [pod for pod in pods if pod["spec"].get("nodeName") in nodes and item["kind"] != "DaemonSet"]
            for budget in self.all("PodDisruptionBudget", beside=item):
                # A StatefulSet creates no further pod while one is pending, so the budget may expect too few.
                replicas = max(budget["status"]["expectedPods"], item["spec"].get("replicas", 1))
                is_strict = budget["status"]["desiredHealthy"] >= replicas
                is_managed = budget["metadata"].get("ownerReferences")  # with more machines, its operator may give way
                if is_strict and not is_managed and any(dead_ends.covers(budget, pod) for pod in held):
                    titles.add(title_of(budget))
        return sorted(titles)

    def all(self, *names: str, beside: Json | None = None) -> list[Json]:
        """Return the objects of these kinds: all, or those in the namespace of another object."""
        namespace = beside and beside["metadata"]["namespace"]
        items = (item for item in self.objects if item["kind"] in names)
        return [item for item in items if not namespace or item["metadata"]["namespace"] == namespace]

    def _events(self, field: str, value: str) -> list[Json]:
        """Return the Events about the objects with this kind or uid, oldest first."""
        events = (event for event in self.all("Event") if event["involvedObject"].get(field) == value)
        return sorted(events, key=lambda event: event.get("lastTimestamp") or "")

    def _ended_jobs(self) -> Iterator[tuple[str, Verdict]]:
        """Read Events, because Helm and ttlSecondsAfterFinished delete Jobs as soon as they end."""
        for event in self._events("kind", "Job"):
            title = title_of({"kind": "Job", "metadata": event["involvedObject"]})
            if event.get("reason") == "Completed":
                yield title, Verdict(Status.READY, "completed")
            elif event.get("reason") in _JOB_FAILURES:
                yield title, _mistake(f"{event['reason']}: {event.get('message')}")

    def _config_map(self, name: str) -> Json:
        return next((item for item in self.all("ConfigMap") if item["metadata"]["name"] == name), {})

    def _unready_nodes(self) -> list[Json]:
        return [node for node in self.all("Node") if not condition(node, "Ready")]

    def _unapplied_objects(self) -> Iterator[tuple[str, Verdict]]:
        """Read the record of agent/controller/inventory_configmap.py."""
        record = self._config_map("nodebake-inventory")
        if not record or not record["data"]["plan"]:
            yield "Kubernetes objects", Verdict(Status.WAITING, "not applied yet")
            return
        refused = json.loads(gzip.decompress(base64.b64decode(record["binaryData"]["refused.json.gz"])))
        for title, reason in refused.items():
            yield title, Verdict(Status.FAILED, f"cannot apply it: {reason}")

    def workloads(self) -> Iterator[tuple[Json, list[Json]]]:
        """Yield each workload with its pods. A pod that a custom controller or nobody owns is a workload itself."""
        owned = set()
        for item in self.all(*workloads.API_VERSIONS, "CronJob"):
            # Without its status, a finished pod belongs to its workload too.
            pods = [pod for pod in self.all("Pod", beside=item) if workloads.owns(item, {**pod, "status": {}})]
            owned |= set(map(title_of, pods))
            yield item, [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        for pod in self.all("Pod"):
            if title_of(pod) not in owned and "deletionTimestamp" not in pod["metadata"]:
                yield pod, [pod]

    def _workload(self, item: Json, pods: Sequence[Json]) -> Verdict:
        if condition(item, "Complete") or item["status"].get("phase") == "Succeeded":
            return Verdict(Status.READY, "completed")
        if item["kind"] == "CronJob":
            return Verdict(Status.UNTESTABLE, "is suspended" if item["spec"].get("suspend") else "has not run")
        is_pod = item["kind"] == "Pod"
        count = workloads.PodCount(1, 1) if is_pod else workloads.count_pods(item)
        current = [pod for pod in pods if is_pod or workloads.owns(item, pod)]
        active = [pod for pod in current if pod["status"].get("phase") != "Failed"]
        last_attempt = sorted(current, key=lambda pod: pod["metadata"]["creationTimestamp"])[-1:]
        current = active or last_attempt
        worst = max(map(self._pod, current), key=lambda verdict: verdict.severity, default=Verdict(Status.READY))
        if worst.status is not Status.READY:
            return worst._replace(is_recovering=worst.is_recovering and not count.missing)
        if failure := condition(item, "ReplicaFailure") or condition(item, "Failed"):
            return Verdict(Status.FAILED, f"{failure.get('reason')}: {failure.get('message')}")
        if count.missing and not current and (warning := self._warning(item)):
            return Verdict(Status.FAILED, warning)
        if count.missing:
            return worst._replace(status=Status.WAITING, reason=workloads.explain(item, current))
        if not count.wanted:
            return self._idle(item)
        return Verdict(Status.READY)

    def _pod(self, pod: Json) -> Verdict:
        if not pod["spec"].get("nodeName"):
            return self._unscheduled(pod)
        lab = {node["metadata"]["name"] for node in self.all("Node")}
        is_stranded = pod["spec"]["nodeName"] not in lab and not container_statuses(pod)  # it bypassed the scheduler
        if is_stranded and (misplaced := self._misplaced(pod["spec"])):
            return misplaced
        log = "/api/v1/namespaces/{namespace}/pods/{name}/log?container=".format_map(pod["metadata"])
        containers = container_statuses(pod)
        for container in containers:
            name = container["name"]
            probe = self._failed_probe(pod, container)
            if crash := self._crash(container):
                reason = probe or f"container {name} exited with code {crash['exitCode']} ({crash.get('reason')})"
                previous = "&previous=true" if "running" in container["state"] else ""
                # Controllers exit while an update restarts the lab's only API server.
                lifetime = seconds(crash.get("finishedAt")) - seconds(crash.get("startedAt"))
                status = Status.WAITING if previous and not probe and lifetime > _LONG_RUN_S else Status.FAILED
                is_recovering = container.get("restartCount") == 1 and workloads.is_serving(pod)
                return Verdict(status, reason, log_path=f"{log}{name}{previous}", is_recovering=is_recovering)
            if probe:
                return Verdict(Status.FAILED, probe, log_path=f"{log}{name}")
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

    def _probe_wait(self, pod: Json) -> int:
        """Return the seconds until each liveness probe of a ready pod has had the chance to restart its container."""
        specs = {spec["name"]: spec for key in ("initContainers", "containers") for spec in pod["spec"].get(key, ())}
        ends = [0.0]
        for container in container_statuses(pod):
            spec = specs[container["name"]]
            if (probe := spec.get("livenessProbe")) and "running" in container["state"]:
                start = seconds(container["state"]["running"]["startedAt"]) + probe.get("initialDelaySeconds", 0)
                if "startupProbe" in spec:  # it has succeeded, at the latest when the pod became ready
                    start = max(start, seconds(condition(pod, "Ready").get("lastTransitionTime")))
                start = max(start, self.state.changed_at)
                period = max(probe["periodSeconds"], probe["timeoutSeconds"])
                ends.append(start + probe["failureThreshold"] * period + probe["timeoutSeconds"] + _EVENT_DELAY_S)
        return max(0, ceil(max(ends) - self.now.timestamp()))

    def _failed_probe(self, pod: Json, container: Json) -> str:
        """Return the Event of a probe that is ending a container. The kubelet first waits for the grace period."""
        started = container["state"].get("running", {}).get("startedAt", "")
        for event in self._events("uid", pod["metadata"]["uid"]):
            is_killing = event.get("reason") == "Killing" and f" {container['name']} failed " in event["message"]
            if is_killing and (self._crash(container) or event["lastTimestamp"] > started > ""):
                return str(event["message"])
        return ""

    def _dead_ends(self) -> Iterator[tuple[str, Verdict]]:
        for item in self.all("Service"):
            has_selector = item["spec"].get("selector") and item["spec"].get("type") != "ExternalName"
            if has_selector and (verdict := self._service(item)):
                yield title_of(item), verdict
        for item in self.all("Ingress"):
            if missing := sorted(set(dead_ends.missing_backends(item, self.all("Service", beside=item)))):
                yield title_of(item), _mistake(f"no Service has its backend {', '.join(missing)}")
        for item in self.all("PersistentVolumeClaim"):
            if problem := dead_ends.claim_problem(item, self.site, self.all(*dead_ends.STORAGE_KINDS)):
                yield title_of(item), _mistake(f"the claim {problem}")

    def _service(self, service: Json) -> Verdict | None:
        candidates = self.all("Pod", "CronJob", *workloads.API_VERSIONS, beside=service)
        unfinished = (item for item in candidates if item["status"].get("phase") not in ("Succeeded", "Failed"))
        selected = [item for item in unfinished if dead_ends.selects(service, item)]
        if pods := [item for item in selected if item["kind"] == "Pod"]:
            missing = dead_ends.missing_ports(service, pods)
            return _mistake(f"none of its pods has a port named {', '.join(missing)}") if missing else None
        if selected:
            return Verdict(Status.UNTESTABLE, f"{title_of(selected[0])} has no pod for it in the lab")
        if service["metadata"].get("ownerReferences"):  # such as the Service for the replicas of a single database
            return Verdict(Status.UNTESTABLE, "its controller has no pod for it in the lab")
        selector = ",".join(f"{key}={value}" for key, value in service["spec"]["selector"].items())
        return _mistake(f"its selector {selector} matches no pod")

    def _misplaced(self, spec: Json) -> Verdict | None:
        """Return a verdict if a pod with this spec fits no machine of the site, or only machines that the lab lacks."""
        names = placement.fitting(spec, self.site.kubelets)
        if not names:
            return _mistake("its hostname, labels or tolerations fit no machine in the cluster file")
        if {node["metadata"]["name"] for node in self.all("Node")}.isdisjoint(names):
            return Verdict(Status.UNTESTABLE, f"needs a machine that the lab lacks, such as {names[0]}")
        return None

    def _idle(self, item: Json) -> Verdict:
        """Judge a workload that wants no pod."""
        if item["kind"] != "DaemonSet":
            return Verdict(Status.UNTESTABLE, "is suspended, paused or scaled to zero")
        spec = item["spec"]["template"]["spec"]
        if not placement.has_platform(spec, self.site.kubelets):  # many charts have a DaemonSet for each platform
            return Verdict(Status.UNTESTABLE, "no machine of the site has its operating system and architecture")
        labels = ", ".join(placement.unknown_labels(spec, self.site.kubelets)) or "that it selects"
        return self._misplaced(spec) or Verdict(Status.UNTESTABLE, f"the lab's machines lack the labels {labels}")

    def _unscheduled(self, pod: Json) -> Verdict:
        """Tell mistakes from what only the lab lacks: machines, devices, processors and disks."""
        misplaced = self._misplaced(pod["spec"])
        if misplaced and misplaced.status is Status.FAILED:
            return misplaced
        claims = {item["metadata"]["name"]: item for item in self.all("PersistentVolumeClaim", beside=pod)}
        sources = filter(None, (volume.get("persistentVolumeClaim") for volume in pod["spec"].get("volumes", ())))
        limit = misplaced
        for name in (source["claimName"] for source in sources):
            if name not in claims:
                return _mistake(f"the claim {name} does not exist")
            claim = claims[name]
            if problem := dead_ends.claim_problem(claim, self.site, self.all(*dead_ends.STORAGE_KINDS)):
                return _mistake(f"the claim {name} {problem}")
            storage_class = claim["spec"].get("storageClassName", "")
            is_foreign = storage_class not in (STORAGE_CLASS, *self.site.storage_classes)
            if is_foreign and claim["status"].get("phase") != "Bound":
                limit = limit or Verdict(
                    Status.UNTESTABLE, f"the StorageClass {storage_class} has no volume in the lab"
                )
        if limit:
            return limit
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
            started = {container["name"] for container in container_statuses(source) if container.get("imageID")}
            specs = [*source["spec"].get("initContainers", ()), *source["spec"].get("containers", ())]
            named = images_of(source) - {spec["image"] for spec in specs if spec["name"] in started}
            absent |= {image for image in named if source["spec"].get("nodeName") or not self._is_ignored(image)}
        names = self._absent(absent)
        has_crashed = verdict.status is Status.FAILED and verdict.log_path
        if missing := [name for name in names if not self._excuse(name)]:
            also = f"; {verdict.reason}" if has_crashed else ""
            return Verdict(Status.FAILED, f"missing image {', '.join(missing)}{also}", missing, verdict.log_path)
        return Verdict(Status.UNTESTABLE, self._excuse(names[0])) if names and not has_crashed else verdict

    def _absent(self, images: Collection[str]) -> list[str]:
        return sorted(set(filter(is_valid, map(containerd_name, images))).difference(self.state.images))

    def _excuse(self, name: str) -> str:
        """Return why only the lab lacks an image, or ""."""
        if name in self.state.foreign_images:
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


def job_of(cron_job: Json) -> Json:
    """Return the Job that runs a CronJob once. It has no owner, whose history limits could delete the Job."""
    template = cron_job["spec"]["jobTemplate"]
    names = {"name": f"rehearsal-{cron_job['metadata']['uid'][:8]}", "namespace": cron_job["metadata"]["namespace"]}
    return {"apiVersion": "batch/v1", "kind": "Job", **template, "metadata": template.get("metadata", {}) | names}


def _mistake(reason: str) -> Verdict:
    return Verdict(Status.FAILED, reason, is_final=True)


def _readiness(resource: Json, definition: Json) -> Verdict | None:
    """Judge a custom resource by its condition Ready. If `kubectl get` shows that column, it needs a status."""
    conditions = [entry for entry in kinds.values_at(resource, ("status", "conditions")) if isinstance(entry, dict)]
    ready = next((entry for entry in conditions if entry.get("type") == "Ready"), {})
    reason = workloads.objection(resource)
    if ready.get("status") == "True" and not reason:
        return Verdict(Status.READY)
    if ready:
        message = [str(ready["message"])] if ready.get("message") else []
        return Verdict(Status.WAITING, ": ".join([reason or "its operator does not report it as ready", *message]))
    columns = kinds.texts_at(definition, "spec", "versions", "additionalPrinterColumns", "name")
    is_ignored = "ready" in map(str.lower, columns) and "status" not in resource
    return Verdict(Status.WAITING, "no operator has written its status") if is_ignored else None


def _release(outcome: Json | None, hooks: dict[str, Verdict]) -> Verdict:
    """Judge an entry of agent/controller/charts/managed_releases.py. Helm would take minutes to give up on a hook."""
    if outcome is None:
        return Verdict(Status.WAITING, "Helm has not started this release")
    if outcome["digest"]:
        return Verdict(Status.READY, "installed")
    for title, hook in sorted(hooks.items(), key=lambda entry: -entry[1].severity):
        if hook.status in (Status.FAILED, Status.UNTESTABLE):
            return Verdict(hook.status, f"the hook {title} does not complete")
    return Verdict(Status.FAILED, outcome["error"]) if outcome["error"] else Verdict(Status.WAITING, "Helm is running")


def images_of(item: Json) -> set[str]:
    """Return the images of the containers and volumes of a pod or workload."""
    return {image for image, _, is_in_pod in references(item["spec"]) if is_in_pod}


def title_of(item: Json) -> str:
    """Return the title of an object's row."""
    metadata = item["metadata"]
    return f"{item['kind']} {'/'.join(filter(None, (metadata.get('namespace'), metadata['name'])))}"
