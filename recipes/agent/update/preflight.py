"""Check before an update whether the cluster can take it."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime

from ..host.system import System
from ..kube.as_node import is_ready
from ..kube.client import Api
from ..kube.resources import ROLE
from ..protocol import versions
from ..protocol.errors import UpdateError
from ..protocol.manifest import Manifest
from ..protocol.rollout import MachineReport
from ..protocol.types import Json
from ..status import certificates
from .scheduler import abbreviate


def check_cluster(api: Api, update: Manifest, *, has_new_keys: bool) -> list[str]:
    """Return warnings. Raises UpdateError if the update must not start, and Refused or OSError."""
    installed = versions.installed()
    new = update.versions["kubernetes"]
    if reason := versions.refusal("control-plane", installed, update.versions):
        raise UpdateError(reason)
    old = []
    not_ready = []
    for node in api.items("/api/v1/nodes"):
        name = node["metadata"]["name"]
        kubelet = node["status"]["nodeInfo"]["kubeletVersion"]
        is_plane = f"{ROLE}control-plane" in node["metadata"].get("labels", ())
        if has_new_keys and is_plane and name not in update.machines and is_ready(node):
            raise UpdateError(
                f"{name} is not in the file, and would go on signing with the old keys. Switch it off first"
            )
        if name in update.machines and re.match(r"v\d+\.\d+\.", kubelet):
            old += [name] if versions.distance(kubelet, new) > versions.KUBELET_SKEW else []
            not_ready += [] if is_ready(node) else [name]
    if old:
        raise UpdateError(
            f"the kubelets of {abbreviate(old)} are too old for {new}. Update them, or delete their Nodes"
        )
    warnings = [f"not Ready: {abbreviate(not_ready)}"] if not_ready else []
    if removed := removed_apis(api.text("/metrics"), new):
        warnings.append(f"clients have used APIs that {new} does not serve: {abbreviate(removed)}")
    if versions.needs_drain("worker", installed, update.versions):
        warnings += _drain_warnings(api)
    expiring = [entry for entry in certificates.check_all(System(), datetime.now(UTC)) if entry.warning]
    return warnings + [f"{entry.path} {entry.warning}" for entry in expiring[:1]]


def check_machines(update: Manifest, reports: Mapping[str, MachineReport]) -> None:
    """Raise UpdateError if a machine has refused its artifact, or if the cluster cannot spare one more machine."""
    if refused := [name for name, report in reports.items() if report.phase == "refused"]:
        more = f" (also refused: {abbreviate(refused[1:])})" if refused[1:] else ""
        raise UpdateError(f"{refused[0]}: {reports[refused[0]].reason}{more}")
    needed = {name: report for name, report in reports.items() if update.machines[name].role != "worker"}
    if off := [name for name, report in needed.items() if report.phase in ("off", "lost")]:
        raise UpdateError(f"no answer from {abbreviate(off)}. Only workers may be off: switch on or install the others")
    unhealthy = [name for name, report in needed.items() if report.problem]
    if len(unhealthy) > 1:
        raise UpdateError(f"not healthy: {abbreviate(unhealthy)} ({needed[unhealthy[0]].problem}). Repair them first")


def removed_apis(metrics: str, version: str) -> list[str]:
    """Return the APIs that clients of an API server have used, and that a version of Kubernetes lacks."""
    lines = re.findall(r"^apiserver_requested_deprecated_apis{(.*)}", metrics, re.MULTILINE)
    used = [dict(re.findall(r'(\w+)="(.*?)"', line)) for line in lines]
    gone = [api for api in used if api["removed_release"] and versions.distance(api["removed_release"], version) >= 0]
    return sorted({f"{api['resource']}.{api['version']}.{api['group']}".rstrip(".") for api in gone})


def _drain_warnings(api: Api) -> Iterator[str]:
    budgets = api.items("/apis/policy/v1/poddisruptionbudgets")
    if tight := [
        _name(item) for item in budgets if item["status"]["expectedPods"] and not item["status"]["disruptionsAllowed"]
    ]:
        yield f"drains will wait for disruption budgets that allow nothing now: {abbreviate(tight)}"
    pods = api.items("/api/v1/pods", fieldSelector="status.phase=Running")
    if bare := [_name(pod) for pod in pods if not pod["metadata"].get("ownerReferences")]:
        yield f"drains will delete pods that nothing starts again: {abbreviate(bare)}"


def _name(item: Json) -> str:
    return f"{item['metadata']['namespace']}/{item['metadata']['name']}"
