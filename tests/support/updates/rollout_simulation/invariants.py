"""The invariants of each step. The functions compare the agent's decisions with the expectations and the disks."""

from collections.abc import Mapping, Sequence

from nodebake.agent.update.coordinator import scheduler
from nodebake.agent.update.machine import assessment
from nodebake.agent.update.machine.convergence import Decision, Step
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState, WaitingFor
from nodebake.protocol.updates.target import ClusterTarget, Position

from .cluster import Cluster
from .machine import Machine
from .media import Edition


def check_target(cluster: Cluster) -> None:
    target = cluster.etcd.target
    expected = cluster.expected
    assert target.build.number == expected.wanted.number, "the target moves without a confirmed plan"
    assert target.confirmed.number == expected.newest.number, "the target's credentials go back"


def check_rollback_generation(cluster: Cluster, target: ClusterTarget) -> None:
    rollback_generation = [target.rollback_build.number] if target.rollback_build else []
    assert rollback_generation == [build.number for build in cluster.expected.good[-1:]], (
        "a rollback misses the last good build"
    )


def check_deployment(cluster: Cluster, build: Edition) -> None:
    expected = cluster.expected
    assert build is expected.wanted and not expected.is_restored, "objects are deployed without a confirmed plan"
    assert not expected.needs_clones, "objects are deployed before the claims are saved"


def check_saving(cluster: Cluster, rollout: Rollout) -> None:
    for server in _undisturbed_servers(cluster, rollout) if rollout.has_bundle else ():
        files = cluster.media.files(cluster.expected.wanted, server.name)
        assert server.disk.credentials.number >= files.number, "a revocation or a key rotation waits for a clone"


def check_turn(cluster: Cluster, machine: Machine, step: Step) -> None:
    """Check a step that a machine begins in a rollout."""
    expected = cluster.expected
    disk = machine.disk
    software = cluster.media.editions[step.software.digest]
    credentials = cluster.media.editions[step.credentials]
    goes_back = software.number < disk.software.number
    # Without a bundle, a machine returns to the files that it had, which may be older than the target.
    is_own = goes_back and software.number <= expected.wanted.number and not cluster.etcd.target.build.bundle
    is_planned = software is disk.software or is_own or software in _files(cluster, machine, [expected.wanted])
    assert is_planned, f"{machine.name} installs software without a confirmed plan"
    is_planned = credentials is disk.credentials or credentials in _files(cluster, machine, expected.plans)
    assert is_planned, f"{machine.name} installs credentials without a confirmed plan"
    assert not (goes_back and expected.is_restored), f"{machine.name} goes back after a restore"
    assert disk.held_under != cluster.etcd.target.sequence, "a change by hand is undone without a new plan"
    if machine.role == "control-plane" and software.kubernetes < disk.software.kubernetes:
        assert disk.is_emulating, "a control plane is rolled back after it has stored new data"


def check_catch_up(cluster: Cluster, machine: Machine, step: Step) -> None:
    """Check a step without a turn. A control plane may also take what all control planes have got by hand."""
    expected = cluster.expected
    builds = [*expected.proven, expected.wanted]
    if cluster.etcd.finished.number > expected.newest.number:
        builds.append(cluster.etcd.finished)
    software = cluster.media.editions[step.software.digest]
    is_planned = software is machine.disk.software or software in _files(cluster, machine, builds)
    assert is_planned, f"{machine.name} catches up with a withdrawn or unconfirmed build"
    assert software.number >= machine.disk.software.number, f"{machine.name} goes back without a turn"


def check_status(cluster: Cluster, machine: Machine, status: Decision) -> None:
    if status.position == Position.AT_TARGET:
        expected = cluster.expected
        disk = machine.disk
        has_revoked = disk.credentials.revocations >= expected.newest.revocations
        assert has_revoked, f"{machine.name} has missed a revocation, but is at the target"
        assert disk.software.settings == expected.wanted.settings, (
            f"{machine.name} is at the target with other software"
        )


def check_activation(cluster: Cluster, machine: Machine, report: MachineReport) -> None:
    rollout = cluster.etcd.rollout
    assert rollout
    # The coordinator does not drain again if an operator changes a machine during its turn.
    if machine.touched_at >= rollout.started and cluster.now - machine.touched_at < rollout.deadline:
        return
    if scheduler.is_drained(report, cluster.roles):
        is_drained = machine.name in cluster.etcd.cordoned and not machine.has_pod
        assert is_drained, f"{machine.name} is changed before it is drained"
    if machine.role != "worker" and not report.restarts_nothing:
        busy = [other for other in cluster.servers if other.remaining_ticks and other.name not in rollout.absent]
        assert all(other.disk.last.restarts_nothing for other in busy), "two servers restart at the same time"


def check_replay(cluster: Cluster, machine: Machine) -> None:
    """Send a machine each order to roll back or to restart that the machine knows to be outdated."""
    for order in cluster.written:
        if (order.is_rollback or order.is_reboot) and order.sequence < machine.highest_sequence:
            action = assessment.next_action(order, machine.name, Phase.READY, machine.highest_sequence)
            assert action is None, "an old order to roll back or to restart runs"


def check_coordinator(cluster: Cluster, before: Rollout, after: Rollout, reports: Mapping[str, MachineReport]) -> None:
    assert after.message
    if after.is_active:
        assert after.waited <= after.deadline, "a wait has passed its deadline"
        assert not after.waited or after.waiting_for != WaitingFor.NOTHING, "a wait has no name"
    assert after.is_rollback == before.is_rollback, "the coordinator has changed the direction"
    if after.warning != before.warning or (before.workloads and not after.workloads and after.warning):
        cluster.evicted = {}  # the deadline has passed
    batch = {name: step for name, step in after.assignments.items() if name not in before.assignments}
    if Assignment.DRAIN in batch.values():
        assert not cluster.evicted, "a batch is drained before the evicted workloads are back"
    workers = [name for name in batch if cluster.roles[name] == "worker"]
    if workers:
        assert len({cluster.machines[name].zone for name in batch}) == 1, "a batch has several zones"
        is_harmless = reports[workers[0]].restarts_nothing
        assert before.canary or is_harmless or len(batch) == 1, "a batch comes before the canary"
    is_committing = after.state == RolloutState.COMMITTING and before.state != after.state
    is_irreversible = is_committing or Assignment.FINALIZE in batch.values()
    if is_irreversible:
        phases = {report.phase for name, report in reports.items() if _is_needed_worker(cluster, name, report)}
        assert Phase.READY not in phases, "an irreversible step comes before a worker"
    if (workers or is_irreversible) and after.provisional_generation and after.has_bundle and not after.is_rollback:
        edition = cluster.media.editions[after.manifest]
        for server in _undisturbed_servers(cluster, after):
            files = cluster.media.files(edition, server.name)
            assert server.disk.credentials.number >= files.number, "a server is left behind"
    is_early_round = after.unsaved and after.round < len(after.rounds)  # it commits only keys
    if is_committing and after.provisional_generation and not is_early_round:
        assert cluster.etcd.objects is cluster.expected.wanted, "the rollout commits without its objects"
    if after.state == RolloutState.FINISHED and before.state != after.state:
        if after.is_reboot:
            servers = _undisturbed_servers(cluster, after)
            assert all(after.started in server.reboots for server in servers), "a server has not restarted"
        else:
            cluster.expected.proven.append(cluster.expected.wanted)


def _is_needed_worker(cluster: Cluster, name: str, report: MachineReport) -> bool:
    return cluster.roles[name] == "worker" and not report.is_optional


def _undisturbed_servers(cluster: Cluster, rollout: Rollout) -> list[Machine]:
    present = [server for server in cluster.servers if server.name not in rollout.absent]
    return [server for server in present if server.touched_at < rollout.started]


def _files(cluster: Cluster, machine: Machine, builds: Sequence[Edition]) -> list[Edition]:
    """Return a machine's node files in all rounds of these builds."""
    return [cluster.media.files(edition, machine.name) for build in builds for edition in cluster.media.rounds(build)]
