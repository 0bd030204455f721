"""The leading control plane: its coordinator, and the controller that deploys objects."""

from collections.abc import Mapping

from nodebake.agent.content.index import FINISHED
from nodebake.agent.controller import deployment
from nodebake.agent.update.coordinator import scheduler, transitions
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.rotation import RotationStep

from . import invariants
from .cluster import Cluster


def lead(cluster: Cluster, *, is_killed: bool = False) -> bool:
    """Take one step, and return whether another is due. A leader that is killed changes Nodes, but stores nothing."""
    rollout = cluster.etcd.rollout
    if standing := transitions.for_late_machines(rollout, cluster.etcd.target):
        cluster.write(standing)
        return False
    if rollout is None:
        return False
    seen = _observe(cluster, rollout)
    cluster.written_at = cluster.now
    if is_killed:
        return False
    result = scheduler.advance(rollout, seen)
    invariants.check_coordinator(cluster, rollout, result, seen.reports)
    if (rollout.state, result.state) == (RolloutState.OFFERED, RolloutState.ABORTED):
        cluster.write(cluster.etcd.confirmed or result)
    else:
        cluster.change(rollout, result)
    return (result.state, result.assignments) != (rollout.state, rollout.assignments)


def deploy(cluster: Cluster) -> None:
    """Run each controller once. A rollback needs no files, because etcd has undo records."""
    etcd = cluster.etcd
    rollout = etcd.rollout
    order = rollout and (rollout.started, rollout.state, bool(rollout.unsaved))
    for plane in () if cluster.are_objects_refused else cluster.serving:
        local = plane.disk.credentials.inventory
        if not cluster.is_news(f"controller on {plane.name}", order, plane.disk.target, local, cluster.etcd_id):
            continue
        plan = deployment.plan_of(rollout, plane.disk.target, local, etcd.record)
        build = plan.target.build
        has_files = local.is_of(build) or plan.target.is_rollback
        if plan.is_running and has_files and not etcd.record.has_deployed(plan.target):
            etcd.objects = cluster.media.of(build)
            etcd.objects_sequence = plan.target.sequence
            invariants.check_deployment(cluster, etcd.objects)


def _observe(cluster: Cluster, rollout: Rollout) -> scheduler.Observation:
    released = rollout.assigned(Assignment.RELEASE)
    for name in released:
        cluster.etcd.cordoned.discard(name)
        cluster.machines[name].has_pod = True
    if rollout.state == RolloutState.COMMITTING and rollout.provisional_generation:
        _commit(cluster, rollout)
    draining = rollout.assigned(Assignment.DRAIN)
    reports = cluster.reports(rollout)
    is_crashing = cluster.crashing.get(cluster.etcd.objects) and not rollout.unsaved
    pending = _pending(cluster, rollout, reports)
    return scheduler.Observation(
        roles=cluster.roles,
        reports=reports,
        zones={name: machine.zone for name, machine in cluster.machines.items()},
        drains={name: _drain(cluster, rollout, name) for name in draining},
        released=released,
        new_workloads=dict.fromkeys(draining, 1),
        recovered=rollout.workloads.keys() - cluster.evicted.keys(),
        pending=pending,
        saving=_save(cluster, rollout) if rollout.saves_data and not pending else None,
        readiness=scheduler.Readiness(["a crash loop"] if is_crashing else []),
        elapsed=cluster.now - cluster.written_at,
        now=cluster.now,
    )


def _save(cluster: Cluster, rollout: Rollout) -> scheduler.Saving:
    """Take the clones, which fail while pods are stuck."""
    invariants.check_saving(cluster, rollout)
    _commit(cluster, rollout)
    if cluster.are_pods_stuck and not (rollout.is_forced and rollout.has_unsaved_data):
        cluster.note("failed clone")
        return scheduler.Saving(1, "no clone")
    cluster.expected.needs_clones = False
    return scheduler.Saving(0)


def _commit(cluster: Cluster, rollout: Rollout) -> None:
    if (rollout.has_bundle and not rollout.is_rollback) or rollout.rotates_keys:
        edition = cluster.entries[FINISHED] = cluster.media.editions[rollout.manifest]
        cluster.etcd.store(cluster.etcd.generations.merge(GenerationRecord(finished=edition.as_finished)), [edition])


def _pending(cluster: Cluster, rollout: Rollout, reports: Mapping[str, MachineReport]) -> str:
    is_verifying = rollout.state == RolloutState.VERIFYING and rollout.provisional_generation
    if rollout.target is None or not (is_verifying or rollout.restores_objects):
        return ""
    if not (rollout.target.keeps_objects or rollout.unsaved or cluster.etcd.record.has_deployed(rollout.target)):
        return "an object is not applied"
    edition = cluster.media.editions.get(rollout.manifest)
    if is_verifying and edition and edition.manifest.keys.step != RotationStep.RETIRE:
        for name, report in reports.items():
            if report.phase != Phase.DONE and cluster.machines[name].has_kubelet:
                return f"{name} lacks the new keys: {report.reason}"
    return ""


def _drain(cluster: Cluster, rollout: Rollout, name: str) -> str:
    machine = cluster.machines[name]
    cluster.etcd.cordoned.add(name)
    if name not in rollout.workloads:
        return "recording the workloads"
    if machine.has_pod and machine.has_budget:
        if not (rollout.is_forced and name in rollout.blocked_drains):
            return "cannot evict the pod"
        assert name in cluster.expected.may_force, "a disruption budget is overridden without the operator's word"
    if machine.has_pod:
        machine.has_pod = False
        cluster.evicted[name] = cluster.now
    return ""
