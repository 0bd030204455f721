"""Check that the workloads of the target's objects and Helm releases are stable before a rollout finishes.

An update also changes a workload through its ConfigMaps, its Secrets and its machines. So every such workload has to be
as stable as it was when the cluster left ClusterTarget.rollback_build. The ConfigMap kube-system/nodebake-workloads
has that baseline:

    data.GENERATION     JSON: title -> number of missing or unstable pods, for the workloads that had any

A custom resource counts with the workloads that it owns. An update of its operator restarts a tenant's resource too. So
the rollout waits for all of them, but one that is not the target's causes only a warning.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import Rollout
from nodebake.protocol.updates.target import ClusterTarget

from ...controller import inventory_configmap
from ...controller.charts import managed_releases, releases
from ...controller.charts.stored_release import StoredRelease
from ...controller.inventory import title
from ...controller.objects import object_record
from ...host.log import printable
from ...host.system import System
from ...kube import custom_workloads, masters
from ...kube.client import Api, ApiError, get_object
from ...kube.resources import CONFIG_MAPS, command_to_delete
from . import image_digests, listing, waiting_pods
from .scheduler import Readiness

log = logging.getLogger(__name__)

_NAME = "nodebake-workloads"
_PATH = f"{CONFIG_MAPS}/{_NAME}"
_MAX_BASELINE = 1000  # workloads, so that two baselines fit into the ConfigMap
_IDLE_FACTOR = 4  # the pause after a check, as a multiple of its duration, limits the load in a large cluster


_BASELINE = Reader(dict[str, int], f"the ConfigMap {_NAME}", f"Run: {command_to_delete(_NAME)}")


class _Shortfall(NamedTuple):
    """A workload with missing or unstable pods. `unstable` has the reason for each unstable pod."""

    workload: Json
    pods: Sequence[Json]
    unstable: Sequence[str]

    @property
    def size(self) -> int:
        return workloads.count_pods(self.workload).missing + len(self.unstable)


def record_baseline(system: System, current: ClusterTarget, proposed: ClusterTarget) -> None:
    """Record the unready workloads when a plan is confirmed. A failure stops neither an update nor a rollback."""
    checkpoint = _checkpoint(proposed)
    has_left = checkpoint == _checkpoint(current) and not current.is_finished
    if checkpoint != str(current.build.number) or has_left:
        return  # what the current target has broken must not count as already down
    try:
        with masters.connect(system) as api:
            groups = _watched(api, managed_releases.get(api).releases, {})  # tenants must not use up the baseline
            shortfalls = (item for group in groups for item in _shortfalls(api, group, time.time()))
            unready = ((title(item.workload), item.size) for item in shortfalls)
            stored = get_object(api, _PATH)
            previous = _checkpoint(current)  # the confirmation may still fail
            data = {number: text for number, text in stored.get("data", {}).items() if number == previous}
            data[checkpoint] = json.dumps(dict(islice(unready, _MAX_BASELINE)))
            method, path = ("PUT", _PATH) if stored else ("POST", CONFIG_MAPS)
            api.call(method, path, {"metadata": {"name": _NAME}, "data": data})
    except (AgentError, OSError) as error:
        log.warning("cannot record which workloads are already down: %s. The rollout may wait for them", error)


def read_baseline(api: Api, target: ClusterTarget) -> dict[str, int]:
    """Return what record_baseline() has stored for a target: title of a workload -> the size of its shortfall."""
    return _BASELINE.parse(get_object(api, _PATH).get("data", {}).get(_checkpoint(target), "{}"))


def unstable(system: System, target: ClusterTarget) -> Sequence[str]:
    """Return title and reason of the workloads that are less stable than before a finished update, or an error."""
    try:
        with masters.connect(system) as api:
            result = _check(api, target, time.time(), {})
            return () if result.is_optional else result.unready
    except (AgentError, OSError) as error:
        return _unknown(error).unready


class WorkloadCheck:
    """Observes the workloads during one wait. It holds only caches, so another leader gets the same results."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._release_titles: dict[str, Collection[str]] = {}
        self._result = Readiness()
        self._began = time.time()
        self._due = 0.0  # monotonic time of the next check

    def observe(self, rollout: Rollout) -> Readiness:
        """Return the state of the workloads. An error counts as an unready workload, which the operator can skip.

        Also replace the pods with outdated images, and in a rollback those that keep a StatefulSet from returning.
        """
        target = rollout.target
        if target is None or rollout.round < len(rollout.rounds):
            return Readiness()
        started = time.monotonic()
        if started >= self._due:
            try:
                with masters.connect(self._system) as api:
                    self._result = self._observe(api, rollout, target)
            except (AgentError, OSError) as error:
                self._result = _unknown(error)
            self._due = time.monotonic() + _IDLE_FACTOR * (time.monotonic() - started)
        return self._result

    def _observe(self, api: Api, rollout: Rollout, target: ClusterTarget) -> Readiness:
        outdated = (
            image_digests.replace_pods(api, rollout.images, target.sequence, self._began) if rollout.images else []
        )
        if not rollout.provisional_generation or (rollout.is_rollback and target.keeps_objects):
            return Readiness(excused=outdated)
        result = _check(api, target, rollout.started, self._release_titles)
        return replace(result, excused=[*outdated, *result.excused])


def _checkpoint(target: ClusterTarget) -> str:
    """Return the key of a target's baseline."""
    return str((target.rollback_build or target.build).number)


def _unknown(error: Exception) -> Readiness:
    return Readiness(unready=[f"cannot read the workloads: {printable(error, 300)}"])


def _check(api: Api, target: ClusterTarget, since: float, release_titles: dict[str, Collection[str]]) -> Readiness:
    """Compare the workloads with the baseline. Pods that have started after `since` count as replaced."""
    record = inventory_configmap.get(api)
    awaited = (
        releases.awaited(record.deployed.document) if record and record.deployed else managed_releases.get(api).releases
    )
    deployed, of_tenants = _watched(api, awaited, release_titles)
    shortfalls = list(_shortfalls(api, deployed, since))
    ready_pods = sum(workloads.count_pods(item).ready for item in deployed)
    ready_pods -= sum(len(item.unstable) for item in shortfalls)
    required = {title(item.workload) for item in shortfalls}
    shortfalls += _shortfalls(api, of_tenants, since)  # not in ready_pods, with which tenants could prolong the wait
    if not shortfalls:
        return Readiness(ready_pods=ready_pods)
    baseline = read_baseline(api, target)
    own = {name for name, entry in object_record.get(api).entries.items() if entry.is_own}
    joined, offline = listing.node_names(api)
    # A new worker joins after the update that adds replicas for it.
    kubelets = record.deployed.kubelets if record and record.deployed else {}
    expects_node = any(name not in joined and not kubelet.denied for name, kubelet in kubelets.items())
    problems = waiting_pods.machine_problems()
    unready: list[str] = []
    optional: list[str] = []
    excused = []
    for shortfall in shortfalls:
        workload, pods, reasons = shortfall
        name = title(workload)
        if target.is_rollback and workload["kind"] == "StatefulSet" and name in required:
            _delete_stuck_pods(api, workload, [pod for pod in pods if pod["spec"].get("nodeName") not in offline])
        # A pod that still counts as ready is not among the missing pods, so its Node excuses nothing.
        blocking = offline & {pod["spec"].get("nodeName") for pod in pods if not workloads.is_serving(pod)}
        is_missing = workloads.count_pods(workload).missing
        reason = printable(workloads.explain(workload, pods, blocking) if is_missing else reasons[0], 300)
        cause = "" if blocking else waiting_pods.explain(pods, problems)
        line = f"{name} ({reason}. {cause})" if cause else f"{name} ({reason})"
        lacks_node = name in own and workloads.waits_for_node(workload, pods, expects_node=expects_node)
        if shortfall.size <= baseline.get(name, 0):
            excused.append(f"{name} (already before the update)")
        elif not reasons and (lacks_node or workloads.is_held_by(blocking, workload, pods)):
            excused.append(line)
        else:
            (unready if name in required else optional).append(line)
    if optional and not unready:
        return Readiness(optional, excused, ready_pods, is_optional=True)
    return Readiness(unready, [*excused, *optional], ready_pods)


def _shortfalls(api: Api, deployed: Iterable[Json], since: float) -> Iterator[_Shortfall]:
    now = time.time()  # before the list, because a pod may end while the list is read
    for workload, pods in listing.with_pods(api, (item for item in deployed if workloads.count_pods(item).wanted)):
        reasons = []
        if workload["kind"] != "Job":
            checked = ((pod["metadata"]["name"], workloads.instability(pod, since, now)) for pod in pods)
            reasons = [f"pod {name}: {reason}" for name, reason in checked if reason]
            count = workloads.count_pods(workload)
            serving = sum(map(workloads.is_serving, pods))
            if not count.missing and serving < min(count.ready, len(pods)):  # the workload's status lags behind
                reasons.append(workloads.explain(workload, pods))
        shortfall = _Shortfall(workload, pods, reasons)
        if shortfall.size:
            yield shortfall


def _watched(
    api: Api, awaited: Collection[str], release_titles: dict[str, Collection[str]]
) -> tuple[Collection[Json], Collection[Json]]:
    """Return the target's workloads, and those of all other custom resources. See _deployed() for the arguments."""
    deployed = {title(item): item for item in _deployed(api, awaited, release_titles)}
    of_tenants = []
    if not (owners := custom_workloads.read(api).values()):
        return deployed.values(), []
    applied = set(object_record.get(api).wanted)
    ignored = set(managed_releases.get(api).releases).difference(awaited)
    for owner in owners:
        summary = owner.summary
        release = _release_of(summary)
        if title(summary) in applied or (
            release in awaited and title(summary) in _titles(api, release, release_titles)
        ):
            deployed |= {title(item): item for item in (summary, *owner.children)}
        elif release not in ignored:
            of_tenants += [summary, *owner.children]
    return deployed.values(), [item for item in of_tenants if title(item) not in deployed]


def _release_of(item: Json) -> str:
    annotations = item["metadata"].get("annotations", {})
    return f"{annotations.get('meta.helm.sh/release-namespace')}/{annotations.get('meta.helm.sh/release-name')}"


def _titles(api: Api, release: str, release_titles: dict[str, Collection[str]]) -> Collection[str]:
    if release not in release_titles:
        release_titles[release] = StoredRelease(api, release).titles
    return release_titles[release]


def _deployed(api: Api, awaited: Collection[str], release_titles: dict[str, Collection[str]]) -> Iterator[Json]:
    """Yield the workloads among the applied objects, except pending removals, and those of the awaited releases.

    Args:
        release_titles: A cache: release -> titles of its objects.
    """
    record = object_record.get(api)
    paths = [entry.path for name, entry in record.entries.items() if name not in record.removed]
    yield from listing.workloads_at(api, paths)
    if not awaited:
        return
    for kind, version in workloads.API_VERSIONS.items():
        for item in api.items(f"/apis/{version}/{kind.lower()}s", labelSelector="app.kubernetes.io/managed-by=Helm"):
            workload = {**item, "apiVersion": version, "kind": kind}
            release = _release_of(item)
            if release not in awaited:
                continue
            namespace = release.partition("/")[0]
            # Any tenant can copy the annotations. The manifest is the proof, but parsing a large one is slow.
            needs_proof = workloads.count_pods(workload).missing or item["metadata"]["namespace"] != namespace
            if not needs_proof or title(workload) in _titles(api, release, release_titles):
                yield workload


def _delete_stuck_pods(api: Api, workload: Json, pods: Sequence[Json]) -> None:
    for pod in workloads.stuck_pods(workload, pods):
        metadata = pod["metadata"]
        path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
        log.info("deleting the pod %s, which blocks the rollback of %s", metadata["name"], title(workload))
        try:
            api.call("DELETE", path, {"preconditions": {"uid": metadata["uid"]}})
        except ApiError as error:
            log.warning("cannot delete the pod %s: %s", metadata["name"], printable(error, 300))
