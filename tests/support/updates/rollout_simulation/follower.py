"""The agent of one machine: catch up, follow the rollout, and carry out activations."""

from dataclasses import replace

from nodebake.agent.content.index import FINISHED, PREVIOUS
from nodebake.agent.update.machine import assessment, behind, catch_up, convergence
from nodebake.agent.update.machine.activation import Action, Activation, ActivationPhase
from nodebake.agent.update.machine.convergence import Bundles, Decision, Step
from nodebake.protocol import versions
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.updates import ancestry
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import ClusterTarget

from . import invariants
from .cluster import Cluster
from .machine import Machine
from .media import Edition


def reconcile(cluster: Cluster, machine: Machine) -> None:
    """Let one tick pass on a machine that is on."""
    if machine.remaining_ticks:
        machine.remaining_ticks -= 1
        if not machine.remaining_ticks:
            _end_activation(cluster, machine)
    if machine.is_restarting or not cluster.has_majority:
        return
    machine.reported_at = cluster.now
    etcd = cluster.etcd
    rollout = etcd.rollout
    order = None
    if rollout:
        machine.highest_sequence = max(machine.highest_sequence, rollout.sequence)
        order = (
            rollout.started,
            rollout.attempt,
            rollout.state,
            rollout.assignments.get(machine.name),
            rollout.batch_goes_back,
        )
    inputs = order, machine.disk, machine.touched_at, machine.is_healthy, etcd.target, etcd.finished, cluster.etcd_id
    if not cluster.is_news(machine.name, inputs) and machine.report.phase != Phase.PREPARING:
        return
    if not machine.remaining_ticks:
        _catch_up(cluster, machine)
    machine.remember(etcd.target)
    if rollout:
        report = _follow(cluster, machine, rollout)
        machine.report = replace(report, attempt_id=rollout.attempt_id, health_problem=_health_problem(machine))
    invariants.check_status(cluster, machine, status(cluster, machine))


def synchronize(cluster: Cluster) -> None:
    """Keep the record in etcd and on the control planes' disks in step, like generation_record.synchronize()."""
    etcd = cluster.etcd
    planes = [plane for plane in cluster.planes if plane.is_on]
    confirmed = etcd.confirmed.target if etcd.confirmed else None
    copies = [(plane.disk.target, plane.disk.finished) for plane in planes]
    if not cluster.is_news("records", etcd.target, etcd.finished, copies, confirmed, cluster.etcd_id):
        return
    record = etcd.generations
    for copy in (*(plane.disk.record for plane in planes), GenerationRecord(target=confirmed)):
        record = record.merge(copy)
    etcd.store(record, [plane.disk.finished for plane in planes])
    etcd.target = etcd.target.found_in(cluster.etcd_id)
    for plane in planes:
        plane.remember(etcd.target)


def status(cluster: Cluster, machine: Machine) -> Decision:
    """Return what `nodebake status` shows."""
    target = machine.disk.target
    assert target
    return convergence.decide(machine.local, target, _bundles(cluster, target, target.confirmed.bundle))


def _health_problem(machine: Machine) -> str:
    is_healthy = machine.is_healthy and machine.disk.software.change != "broken software"
    return machine.problem or ("" if is_healthy or machine.role == "worker" else "a service has failed")


def _bundles(cluster: Cluster, target: ClusterTarget, current_round: str) -> Bundles:
    credentials = cluster.media.editions.get(current_round)
    software = cluster.media.editions.get(target.build.bundle) if target.is_rollback else credentials
    return Bundles(credentials.manifest if credentials else None, software.manifest if software else None)


# ---- with a turn


def _follow(cluster: Cluster, machine: Machine, rollout: Rollout) -> MachineReport:
    if machine.name in rollout.assignments:
        rollout = rollout.for_machine(machine.name)
    if rollout.is_reboot:
        report = assessment.assess_reboot(rollout, machine.local)
        if assessment.next_action(rollout, machine.name, report.phase, machine.highest_sequence, report.is_optional):
            return _begin(cluster, machine, report, assessment.plan_reboot(rollout, machine.local))
        return report
    if machine.remaining_ticks:
        return MachineReport(phase=Phase.ACTIVATING)
    target = rollout.current_target
    if target and rollout.state != RolloutState.OFFERED:
        machine.remember(target)
        merged = machine.disk.target
        target = merged if merged and merged.sequence == target.sequence else None
    if machine.problem or target is None:
        return MachineReport(phase=Phase.SKIPPED)
    return _converge(cluster, machine, rollout, target)


def _converge(cluster: Cluster, machine: Machine, rollout: Rollout, target: ClusterTarget) -> MachineReport:
    bundles = _bundles(cluster, target, rollout.manifest)
    keys = bundles.credentials.keys if bundles.credentials else Keys()
    local = machine.local
    decision = convergence.decide(local, target, bundles)
    report = assessment.assess(rollout, keys, local, decision)
    step = decision.step
    if step and report.phase == Phase.PREPARING:
        if machine.prepared != (rollout.attempt_id, step) and cluster.random.random() < 0.2:
            return report
        machine.prepared = rollout.attempt_id, step
        try:
            report = assessment.prepared(step, local, _prepare(cluster, machine, step, bundles))
        except AgentError as error:
            return replace(report, phase=Phase.REFUSED, reason=str(error))
    action = assessment.next_action(rollout, machine.name, report.phase, machine.highest_sequence, report.is_optional)
    if action is None:
        return report
    if step is None:
        return _begin(cluster, machine, report, assessment.plan_follow_up(action, rollout, keys, local))
    invariants.check_turn(cluster, machine, step)
    return _begin(cluster, machine, report, assessment.plan_step(rollout, target, step, local, report))


def _prepare(cluster: Cluster, machine: Machine, step: Step, bundles: Bundles) -> Impact:
    """Run the checks of prepare.prepare(). Raise AgentError if the machine refuses."""
    disk = machine.disk
    old = disk.software.manifest.versions
    if not step.goes_back:
        versions.check_change(machine.role, old, step.software.components)
    if manifest := bundles.credentials:
        installed = disk.credentials.manifest
        if replay := ancestry.replay_refusal(Head(manifest.lineage), Head(disk.highest.manifest.lineage)):
            raise replay
        if machine.role == "control-plane" and (error := manifest.keys.refusal(installed.keys)):
            raise error
    editions = cluster.media.editions
    has_settings = editions[step.software.digest].settings != disk.software.settings
    has_keys = editions[step.credentials].manifest.keys != disk.credentials.manifest.keys
    needs_drain = versions.needs_drain(machine.role, old, step.software.components)
    return Impact(["kubelet"] if has_settings or has_keys else [], needs_drain=needs_drain)


def _begin(cluster: Cluster, machine: Machine, report: MachineReport, planned: Activation) -> MachineReport:
    invariants.check_activation(cluster, machine, report)
    machine.disk = replace(machine.disk, last=replace(planned, phase=ActivationPhase.APPLYING, reason=""))
    machine.remaining_ticks = cluster.random.choice((1, 2, 11) if report.needs_reboot else (1, 1, 2))  # 11 > timeout
    return MachineReport(phase=Phase.ACTIVATING)


def _end_activation(cluster: Cluster, machine: Machine) -> None:
    disk = machine.disk
    last = disk.last
    software = disk.software
    credentials = disk.credentials
    if last.action in (Action.UPDATE, Action.ROLLBACK):
        assert machine.prepared
        _, step = machine.prepared
        software = cluster.media.editions[step.software.digest]
        credentials = cluster.media.editions[step.credentials]
    if last.os_files:
        disk = replace(disk, other_slot=last.os_version)
    assert last.os_version in ("", disk.other_slot), f"{machine.name} starts a slot that has another system"
    stays_broken = disk.software.change == software.change == "broken software"
    if machine.is_incompatible or stays_broken or credentials.change == "broken network":
        cluster.note("failed activation", machine.name)
        if credentials.number > disk.highest.number and cluster.random.random() < 0.5:
            disk = replace(disk, highest=credentials)
        machine.disk = replace(disk, last=replace(last, phase=ActivationPhase.FAILED, reason="not healthy"))
        return
    if last.os_version:
        disk = replace(disk, os=last.os_version, other_slot=disk.os)
    machine.disk = replace(disk, last=replace(last, phase=ActivationPhase.DONE))
    machine.install(software, credentials, goes_back=last.action == Action.ROLLBACK)
    if last.action == Action.REBOOT:
        assert last.rebooted_for not in machine.reboots, "a machine restarts twice for one order"
        machine.reboots.append(last.rebooted_for)
    elif last.action == Action.FINALIZE:
        machine.disk = replace(machine.disk, is_emulating=False)
    elif machine.role == "control-plane" and software.kubernetes > disk.software.kubernetes:
        machine.disk = replace(machine.disk, is_emulating=True)
    cluster.note(f"activated {last.action}", f"{machine.name}: {software} {credentials} {disk.os}")


# ---- without a turn


def _catch_up(cluster: Cluster, machine: Machine) -> None:
    if machine.role in ("control-plane", "etcd"):
        cluster.raise_head(machine.disk.credentials)
    if machine.role == "control-plane":
        _check_control_plane(cluster, machine)
    elif machine.disk.is_new:
        offer = cluster.entries.get(FINISHED)
        if offer and machine.disk.credentials.number <= offer.number:
            _install(cluster, machine, offer)
    if machine.disk.is_new and not machine.problem:
        machine.disk = replace(machine.disk, is_new=False)


def _check_control_plane(cluster: Cluster, machine: Machine) -> None:
    finished = cluster.etcd.finished.as_finished
    machine.problem = behind.too_far_ahead(machine.system, cluster.etcd.target, finished)
    if machine.problem:
        return
    local = behind.Installed(Head(machine.disk.highest.manifest.lineage), machine.disk.credentials.manifest.keys)
    machine.problem = behind.reason(local, finished)
    if not machine.problem:
        _record_installation(cluster, machine)
        return
    head = Head(cluster.head.manifest.lineage)
    suitable = [
        offer
        for entry, offer in cluster.entries.items()
        if catch_up.is_suitable(entry, offer.manifest, local, finished, head)
    ]
    if suitable:
        _install(cluster, machine, max(suitable, key=lambda offer: offer.number))


def _record_installation(cluster: Cluster, machine: Machine) -> None:
    """Act like catch_up.record_installation()."""
    etcd = cluster.etcd
    disk = machine.disk
    running = disk.credentials
    if etcd.finished.number >= running.number:
        if etcd.finished is running and disk.finished is not running:
            machine.disk = replace(disk, finished=running)
    elif disk.software is running and running.digest != disk.last.new_node_files_digest:
        names = [plane.name for plane in cluster.planes]
        etcd.store(etcd.generations.with_installation(machine.name, running.as_finished, names), [running])


def _install(cluster: Cluster, machine: Machine, offer: Edition) -> None:
    """Install the step of new_machine.plan()."""
    target = convergence.without_a_turn(cluster.etcd.target, offer.manifest)
    entries = (FINISHED, PREVIOUS) if machine.role == "worker" else cluster.entries
    offers = [cluster.entries[entry].manifest for entry in entries if entry in cluster.entries]
    software = next((manifest for manifest in offers if manifest.generation == target.build.generation), None)
    os_version = machine.disk.os if software and machine.disk.is_new else ""
    local = replace(machine.local, highest_generation=0, held_under=None, os_version=os_version)
    step = convergence.decide(local, target, Bundles(offer.manifest, software), may_go_back=False).step
    editions = cluster.media.editions
    if step is None or editions[step.credentials].change == "broken network":
        return
    cluster.note("caught up", f"{machine.name}: {step.software.digest} {step.credentials} {step.os_version}")
    invariants.check_catch_up(cluster, machine, step)
    if step.new_os:
        last = Activation(
            new_generation=step.software.number,
            previous_os_version=machine.disk.os,
            way_back_os_version=machine.disk.os,
        )
        machine.disk = replace(machine.disk, os=step.os_version, other_slot=machine.disk.os, last=last)
    machine.install(editions[step.software.digest], editions[step.credentials])
