"""Show that the media on site lead from any state to the target, if the operator follows the messages."""

from collections.abc import Callable
from functools import partial

from nodebake.agent.update.machine import convergence
from nodebake.agent.update.machine.activation import ActivationPhase
from nodebake.agent.update.machine.convergence import Bundles
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.rollout import RolloutState
from nodebake.protocol.updates.target import Position

from . import commands, follower
from .cluster import Cluster
from .commands import Plan
from .history import History, repair, settle, tick
from .machine import Machine
from .media import Edition


def simulate(seed: int) -> set[str]:
    """Run one history to its end, and return Cluster.situations. Raise AssertionError with the history's log."""
    cluster = Cluster(seed)
    try:
        History(cluster).run()
        _end(cluster)
    except (AssertionError, AgentError) as error:
        disks = [f"{name}: {machine.disk}" for name, machine in cluster.machines.items()]
        error.add_note("\n".join([f"seed: {seed}", *cluster.log, *disks, str(cluster.etcd.target)]))
        raise
    return cluster.situations


def _end(cluster: Cluster) -> None:
    repair(cluster)
    settle(cluster)
    _check_late_machines(cluster)
    _return_to_service(cluster)
    target = cluster.etcd.target
    is_broken = cluster.expected.wanted.is_broken or _broken_servers(cluster)
    if target.rollback_build and (is_broken or cluster.random.random() < 0.4):
        is_reached = _reach(cluster, cluster.media.of(target.rollback_build), commands.roll_back)
    else:
        is_reached = cluster.random.random() < 0.5 and _reach(cluster, cluster.expected.wanted, _reapply)
    if not is_reached or cluster.random.random() < 0.2:
        _update_to_newest(cluster)


def _check_late_machines(cluster: Cluster) -> None:
    """Check that machines that were off have followed a finished rollout without a command."""
    rollout = cluster.etcd.rollout
    target = cluster.etcd.target
    if target.is_finished and target.confirmed.bundle and rollout and rollout.state == RolloutState.FINISHED:
        disks = {name: machine.disk for name, machine in cluster.machines.items()}
        if any(disk.last.phase == ActivationPhase.FAILED for disk in disks.values()):
            return
        for name, machine in cluster.machines.items():
            disk = machine.disk
            has_revoked = disk.credentials.revocations >= cluster.expected.newest.revocations
            assert has_revoked or disk.held_under == target.sequence or machine.problem, f"{name} keeps a revoked user"


def _return_to_service(cluster: Cluster) -> None:
    for server in _broken_servers(cluster):
        if "nodebake apply" in follower.status(cluster, server).reason:
            commands.apply(cluster, server, server.disk.highest)
            settle(cluster)
    for plane in cluster.planes:
        if plane.problem:
            cluster.note("out of service", plane.problem)
            if "reinstall" in plane.problem:
                commands.reinstall(cluster, plane, cluster.media.builds[0])
                settle(cluster)
            if plane.problem:
                commands.apply(cluster, plane, cluster.etcd.finished)
                settle(cluster)


def _reach(cluster: Cluster, build: Edition, command: Callable[[Cluster], Plan]) -> bool:
    """Bring all machines to a build, or leave them ahead. Return False if only a later build can help."""
    if _is_irreversible(cluster, build):
        cluster.note("irreversible step")
        return False
    if build.is_broken:
        return False
    _carry_out(cluster, command)
    if cluster.expected.wanted.number > 1 and not cluster.etcd.target.build.bundle:
        cluster.note("target without a bundle")
        _carry_out(cluster, partial(commands.update, bundle=cluster.expected.wanted))
    if _waits_for_planes_that_are_ahead(cluster):
        cluster.note("all control planes are ahead")
        return False
    lacking = [machine for machine in cluster.machines.values() if _lacks_files(cluster, machine)]
    assert cluster.expected.wanted.number == 1 or not lacking, (
        "a machine needs an ISO although the cluster has a bundle"
    )
    replaced = [machine for machine in lacking if machine.disk.software.is_broken or machine.role != "control-plane"]
    for machine in replaced:
        commands.reinstall(cluster, machine, cluster.expected.wanted)
        settle(cluster)
    rollout = cluster.etcd.rollout
    if replaced or (rollout and "to finish the key rotation" in rollout.message):
        _return_to_service(cluster)
        _carry_out(cluster, commands.reapply)
        if cluster.expected.wanted is not build:  # all control planes have a later build, which is the target now
            return False
    _check_finished(cluster)
    for machine in cluster.machines.values():
        if machine.disk.credentials.number > cluster.expected.newest.number:
            cluster.note("ahead of all plans", machine.name)
            assert follower.status(cluster, machine).position == Position.AHEAD
        else:
            assert _has_credentials(cluster, machine), f"no way leads {machine.name} to the newest credentials"
            may_stay = machine in lacking and machine.role == "control-plane"
            assert _has_software(cluster, machine) or may_stay, f"no way leads {machine.name} to the target"
    return True


def _reapply(cluster: Cluster) -> Plan:
    try:
        return commands.reapply(cluster)
    except AgentError as error:
        if "nodebake update BUNDLE" not in error.remedy:
            raise
        return commands.update(cluster, cluster.expected.wanted)


def _update_to_newest(cluster: Cluster) -> None:
    newest = cluster.media.builds[-1]
    for server in _broken_servers(cluster)[1:]:  # no rollback could repair them, and an update repairs only one
        keys = server.disk.credentials.manifest.keys
        rounds = [edition for edition in cluster.media.rounds(newest) if edition.manifest.keys.number >= keys.number]
        commands.apply(cluster, server, rounds[0])
        settle(cluster)
    _carry_out(cluster, partial(commands.update, bundle=newest))
    _check_finished(cluster)
    for name, machine in cluster.machines.items():
        assert _has_software(cluster, machine) and _has_credentials(cluster, machine), f"the update leaves out {name}"
        assert follower.status(cluster, machine).position == Position.AT_TARGET


def _carry_out(cluster: Cluster, command: Callable[[Cluster], Plan]) -> None:
    try:
        plan = command(cluster)
        while not plan.show():
            tick(cluster)
        plan.confirm()
    except AgentError as error:
        raise AssertionError(f"no way leads to the target: {error}") from error
    settle(cluster)


def _check_finished(cluster: Cluster) -> None:
    rollout = cluster.etcd.rollout
    assert rollout
    assert rollout.state == RolloutState.FINISHED, f"no way leads to the target: {rollout.message}"
    assert cluster.etcd.objects is cluster.expected.wanted, "no way leads to the target's objects"


def _waits_for_planes_that_are_ahead(cluster: Cluster) -> bool:
    """Return whether roll-back.md asks for a later bundle, because no control plane has the objects."""
    rollout = cluster.etcd.rollout
    assert rollout
    is_waiting = rollout.state == RolloutState.PAUSED and "an object is not applied" in rollout.message
    return is_waiting and all(follower.status(cluster, plane).position == Position.AHEAD for plane in cluster.planes)


def _lacks_files(cluster: Cluster, machine: Machine) -> bool:
    """Return whether a machine cannot return to the founders' build. Two slots do not outlast two new systems."""
    target = cluster.etcd.target
    if target.build.bundle or "Reinstall" not in convergence.decide(machine.local, target, Bundles()).reason:
        return False
    cluster.note("needs its ISO", machine.name)
    systems = {build.os for build in cluster.expected.plans}
    assert machine.touched_at or len(systems) > 2, f"{machine.name} has lost its rollback generation"
    return True


def _is_irreversible(cluster: Cluster, build: Edition) -> bool:
    """Return whether a later minor version has stored data, or only a later bundle has a network that works."""
    disks = [plane.disk for plane in cluster.planes]
    if any(disk.credentials.change == "broken network" for disk in disks):  # applied by hand; no network goes back
        return True
    newest = cluster.expected.newest
    if newest.change == "broken network" and newest.manifest.keys != cluster.etcd.finished.manifest.keys:
        return True
    return any(disk.software.kubernetes > build.kubernetes and not disk.is_emulating for disk in disks)


def _broken_servers(cluster: Cluster) -> list[Machine]:
    return [server for server in cluster.servers if server.disk.software.change == "broken software"]


def _has_credentials(cluster: Cluster, machine: Machine) -> bool:
    """Return whether a machine has the newest confirmed credentials, if they work and have come in a bundle."""
    newest = cluster.expected.newest
    is_available = cluster.etcd.target.confirmed.bundle and newest.change != "broken network"
    return machine.disk.credentials is cluster.media.files(newest, machine.name) or not is_available


def _has_software(cluster: Cluster, machine: Machine) -> bool:
    disk = machine.disk
    wanted = cluster.expected.wanted
    has_files = disk.software is cluster.media.files(wanted, machine.name)
    system = wanted.os if cluster.etcd.target.build.bundle else machine.iso.os  # no record names the founders' system
    return has_files and disk.os in ("", wanted.os, system) and not disk.is_emulating
