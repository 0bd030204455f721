"""Check whether the cluster is ready for an update, before anything changes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime

from nodebake.protocol import paths, versions
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout
from nodebake.protocol.updates.rotation import RotationStep
from nodebake.protocol.updates.target import ClusterTarget
from nodebake.protocol.updates.update_round import UpdateRound

from ...controller.inventory_configmap import InventoryRecord
from ...host.log import abbreviate
from ...host.system import System
from ...kube.as_node import is_ready
from ...kube.client import METADATA_LIST, Api
from ...kube.resources import NODES, ROLE
from ...status import certificates
from ..coordinator.scheduler import is_drained


def check_cluster(
    system: System, api: Api, manifest: UpdateRound, new_files: Mapping[str, bytes] | None, *, has_new_keys: bool
) -> list[str]:
    """Check the versions and the Kubernetes objects of the cluster against an update.

    Args:
        api: Client for the API server.
        manifest: The last round of the update.
        new_files: This machine's files in that round, if they are known. They may have renewed certificates.
        has_new_keys: Whether the update rotates shared keys.

    Returns:
        Warnings for the operator.

    Raises:
        UpdateError: The update must not start.
        ApiError: The API server has refused a request.
        OSError: The API server does not answer.
    """
    installed = versions.installed(system.path(paths.VERSIONS))
    new_version = manifest.versions["kubernetes"]
    versions.check_change("control-plane", installed, manifest.versions)
    warnings = _check_nodes(api, manifest, has_new_keys=has_new_keys)
    if removed := removed_apis(api.text("/metrics"), new_version):
        warnings.append(f"clients have used APIs that Kubernetes {new_version} no longer serves: {abbreviate(removed)}")
    has_other_nodes = sum(role in ("control-plane", "worker") for role in manifest.roles.values()) > 1
    if has_other_nodes and versions.needs_drain("worker", installed, manifest.versions):
        warnings += _drain_warnings(api)
    expiring = [entry for entry in certificates.check_all(system, datetime.now(UTC), new_files) if entry.warning]
    if expiring:
        warnings.append(f"the certificate {expiring[0].path} {expiring[0].warning}")
    return warnings


def check_objects(target: ClusterTarget, record: InventoryRecord | None) -> None:
    """Raise UpdateError if an update that keeps the objects would finish with those of another generation.

    The cluster has the target's objects only if that update has finished once, and no older backup was restored since.
    """
    if not (target.is_proven and record and record.deployed and record.deployed.is_of(target.build)):
        raise UpdateError(
            f"cannot repeat the update to generation {target.build.number}: its objects and charts still have to be"
            " applied, but this control plane has neither their files nor a stored bundle with them",
            "Bring the bundle of this generation or of a later one, and run: sudo nodebake update BUNDLE",
        )


def check_absent(system: System, rounds: Sequence[UpdateRound], offer: Rollout) -> None:
    """Raise UpdateError unless a rollout can do without the machines that the operator has named."""
    if unknown := sorted(set(offer.absent) - rounds[0].machines.keys()):
        raise UpdateError(
            f"cannot go on without {abbreviate(unknown)}: the update has no such machine", "Check --without"
        )
    if not (offer.absent and offer.has_bundle):
        return
    old = versions.installed(system.path(paths.VERSIONS))
    is_minor = any(versions.distance(old[name], rounds[0].versions[name]) > 0 for name in ("kubernetes", "etcd"))
    if any(manifest.keys.step != RotationStep.RETIRE for manifest in rounds) or (is_minor and not offer.is_rollback):
        raise UpdateError(
            f"cannot go on without {abbreviate(offer.absent)}: key rotations and minor upgrades need all servers",
            "Repair these machines, or remove them from the cluster file",
        )


def check_machines(manifest: UpdateRound, reports: Mapping[str, MachineReport], offer: Rollout, action: str) -> None:
    """Check the reports of the machines after they have prepared an update. `action` follows "cannot" in errors.

    Raises:
        UpdateError: A machine has refused its artifact, or the cluster cannot spare one more machine.
    """
    essential = {name: report for name, report in reports.items() if manifest.machines[name].role != "worker"}
    needed = essential if offer.is_rollback else reports  # what an update has broken must not block its rollback
    refused = [name for name, report in needed.items() if report.phase == Phase.REFUSED and not report.is_optional]
    if refused:
        name, *others = refused
        also = f" (as have {abbreviate(others)})" if others else ""
        subject = "the rollback" if offer.is_rollback else "the bundle"
        raise UpdateError(f"cannot {action}: {name} has refused {subject}{also}: {reports[name].reason}")
    offline = [name for name, report in essential.items() if report.phase in (Phase.OFFLINE, Phase.LOST)]
    planes = [name for name in offline if manifest.machines[name].role == "control-plane"]
    if planes and offer.target and offer.target.build.number < offer.finalized_generation:
        raise UpdateError(
            f"cannot {action}: {abbreviate(planes)} may have stored data for the new minor version of Kubernetes",
            f"Power on these machines, or follow {paths.RUNBOOK}/roll-back.md",
        )
    if set(offline) - set(offer.absent):
        raise UpdateError(
            f"cannot {action}: no answer from {abbreviate(offline)}, and only workers may be offline",
            f"Power on or install these machines. To go on without them, add: --without {' --without '.join(offline)}",
        )
    unhealthy = [name for name, report in essential.items() if report.health_problem]
    if len(unhealthy) > 1 and not offer.is_rollback:
        example = f"{unhealthy[0]}: {essential[unhealthy[0]].health_problem}"
        raise UpdateError(
            f"cannot {action}: {abbreviate(unhealthy)} are not healthy ({example})",
            "Repair these machines first. To see the problems, run on each machine: sudo nodebake status",
        )


def outage_warnings(
    api: Api, manifest: UpdateRound, reports: Mapping[str, MachineReport], own_name: str
) -> Iterator[str]:
    """Yield what the operator has to know about restarts. `own_name` is the machine that runs the command."""
    roles = manifest.roles
    rebooting = [name for name, report in reports.items() if report.needs_reboot]
    if any(is_drained(reports[name], roles) for name in rebooting):
        yield from _drain_warnings(api)
    offline = [name for name in roles if roles[name] != "worker" and reports[name].phase in (Phase.OFFLINE, Phase.LOST)]
    if essential := _interrupting(roles, reports, offline):
        yield f"the Kubernetes API is down during the restart of {abbreviate(essential)}"
    elif offline:
        yield f"going on without {abbreviate(offline)}; the Kubernetes API stays available"
    if own_name in rebooting:
        yield f"logins on {own_name} end when it restarts, and the rollout continues. To follow it: nodebake update"


def removed_apis(metrics: str, version: str) -> list[str]:
    """Return the APIs that clients have used, and that a version of Kubernetes no longer serves.

    Args:
        metrics: The metrics of an API server, in Prometheus' text format.
        version: The version of Kubernetes, such as "v1.37.1".
    """
    removed = set()
    for label_text in re.findall(r"^apiserver_requested_deprecated_apis{(.*)}", metrics, re.MULTILINE):
        labels = dict(re.findall(r'(\w+)="(.*?)"', label_text))
        if labels["removed_release"] and versions.distance(labels["removed_release"], version) >= 0:
            removed.add(f"{labels['resource']}.{labels['version']}.{labels['group']}".rstrip("."))
    return sorted(removed)


def _interrupting(roles: Mapping[str, str], reports: Mapping[str, MachineReport], offline: Sequence[str]) -> list[str]:
    """Return the machines whose activation leaves etcd without a majority, or clients without an API server."""
    online = Counter(role for name, role in roles.items() if name not in offline)
    etcd_role = "etcd" if "etcd" in roles.values() else "control-plane"
    majority = list(roles.values()).count(etcd_role) // 2 + 1
    needs = ((etcd_role, "etcd", majority), ("control-plane", "kube-apiserver", 1), ("load-balancer", "haproxy", 1))
    scarce = [(role, daemon) for role, daemon, needed in needs if online[role] <= needed]

    def restarts(report: MachineReport, daemon: str) -> bool:
        return report.needs_reboot or daemon in report.impact.partition(";")[0]

    return [
        name
        for name in roles
        if any(roles[name] == role and restarts(reports[name], daemon) for role, daemon in scarce)
    ]


def _check_nodes(api: Api, manifest: UpdateRound, *, has_new_keys: bool) -> list[str]:
    """Raise UpdateError if a Node prevents the update. Otherwise return warnings."""
    new_version = manifest.versions["kubernetes"]
    too_old = []
    not_ready = []
    for node in api.items(NODES):
        name = node["metadata"]["name"]
        kubelet_version = node["status"]["nodeInfo"]["kubeletVersion"]
        is_control_plane = f"{ROLE}control-plane" in node["metadata"].get("labels", ())
        if has_new_keys and is_control_plane and name not in manifest.machines and is_ready(node):
            raise UpdateError(
                f"cannot rotate the cluster's keys: the control plane {name} is not in the update bundle, "
                "and would continue to sign with the old keys",
                f"Power off {name}, and run the command again",
            )
        if name not in manifest.machines or not re.match(r"v\d+\.\d+\.", kubelet_version):
            continue
        if versions.distance(kubelet_version, new_version) > versions.KUBELET_SKEW:
            too_old.append(name)
        if not is_ready(node):
            not_ready.append(name)
    if too_old:
        raise UpdateError(
            f"cannot update Kubernetes to {new_version}: the kubelets of {abbreviate(too_old)} would be more than "
            f"{versions.KUBELET_SKEW} minor versions older than the API servers",
            "Update these machines first, or delete their Nodes: kubectl delete node NAME",
        )
    return [f"these Nodes are not Ready: {abbreviate(not_ready)}"] if not_ready else []


def _drain_warnings(api: Api) -> Iterator[str]:
    exhausted_budgets = [
        _qualified_name(budget)
        for budget in api.items("/apis/policy/v1/poddisruptionbudgets")
        if budget["status"]["expectedPods"] and not budget["status"]["disruptionsAllowed"]
    ]
    if exhausted_budgets:
        yield f"drains will wait for PodDisruptionBudgets that allow no disruptions: {abbreviate(exhausted_budgets)}"
    pods = api.items("/api/v1/pods", accept=METADATA_LIST, fieldSelector="status.phase=Running")
    unmanaged_pods = [_qualified_name(pod) for pod in pods if not pod["metadata"].get("ownerReferences")]
    if unmanaged_pods:
        yield f"drains will delete pods that no controller will recreate: {abbreviate(unmanaged_pods)}"


def _qualified_name(item: Json) -> str:
    return f"{item['metadata']['namespace']}/{item['metadata']['name']}"
