"""The operators' commands. Like the real commands, they raise AgentError if the cluster refuses."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from nodebake.agent.content.index import OFFERED, PREVIOUS, STARTED
from nodebake.agent.update.command import offer as offers
from nodebake.agent.update.command import preflight
from nodebake.agent.update.coordinator import transitions
from nodebake.protocol import versions
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates import ancestry
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.rollout import Phase, Rollout, RolloutState, Unsaved
from nodebake.protocol.updates.target import Build, ClusterTarget

from . import follower, invariants
from .cluster import TIMEOUT_S, Cluster, Etcd
from .machine import Disk, Machine
from .media import Edition

_MACHINE_LIST = "machines"  # the manifest of a rollout without a bundle


@dataclass
class Plan:
    """A command that has stored its offer, and has not ended yet."""

    cluster: Cluster
    offer: Rollout
    is_stable: bool = True
    is_shown: bool = False

    def show(self) -> bool:
        """Check the machines' reports. Return False while machines are preparing."""
        if not self.is_shown:
            reports = self.cluster.reports(offers.require_offer(self.cluster.etcd.rollout, self.offer))
            if not any(report.phase in (Phase.PREPARING, Phase.ACTIVATING) for report in reports.values()):
                preflight.check_machines(self.cluster.head.manifest, reports, self.offer, "start")
                self.is_shown = True
        return self.is_shown

    def confirm(self) -> None:
        cluster = self.cluster
        stored = offers.require_offer(cluster.etcd.rollout, self.offer)
        if target := self.offer.target:
            if target.is_rollback:
                cluster.note("second rollback" if cluster.etcd.target.is_rollback else "rollback")
                invariants.check_rollback_generation(cluster, target)
            cluster.expected.confirm(cluster.media.of(target.build), is_stable=self.is_stable)
            if cluster.expected.unstable:
                cluster.note("unstable generation")
            invariants.check_rollback_generation(cluster, target)
            cluster.raise_head(cluster.media.of(target.confirmed))
            for entry, build in ((PREVIOUS, target.rollback_build), (STARTED, target.confirmed)):
                if build and build.bundle and _available(cluster, build).bundle:
                    cluster.entries[entry] = cluster.media.of(build)
        if stored.absent:
            cluster.note("without", stored.absent)
        first = cluster.media.editions.get(stored.manifest)
        started = transitions.start(stored, first.manifest.keys.number if first else stored.keys_begun)
        cluster.expected.needs_clones = bool(target and not target.is_rollback and target.sequence % 3)
        if cluster.expected.needs_clones:  # some updates change no namespace with claims
            started = started.with_unsaved(Unsaved("", False, ["shop"]))
        cluster.change(stored, started)

    def withdraw(self) -> None:
        etcd = self.cluster.etcd
        with suppress(UpdateError):
            stored = offers.require_offer(etcd.rollout, self.offer)
            self.cluster.write(etcd.confirmed or transitions.abort(stored, "not started"))


def update(cluster: Cluster, bundle: Edition, absent: Sequence[str] = ()) -> Plan:
    current = cluster.etcd.target
    refusal = ancestry.refusal if current.accepts(bundle.manifest.generation) else ancestry.bundle_refusal
    if error := refusal(Head(bundle.manifest.lineage), Head(cluster.head.manifest.lineage)):
        raise error
    offers.check_may_replace(cluster.etcd.confirmed)
    cluster.entries[OFFERED] = bundle
    return _propose(cluster, current.moved_to(bundle.as_build, cluster.now, is_stable=cluster.is_stable), absent)


def roll_back(cluster: Cluster, absent: Sequence[str] = ()) -> Plan:
    current = cluster.etcd.target
    if current.rollback_build is None:
        raise UpdateError("cannot roll back: the cluster has had no other target")
    return _propose(cluster, current.moved_to(current.rollback_build, cluster.now), absent, max_rounds=1)


def reapply(cluster: Cluster, absent: Sequence[str] = ()) -> Plan:
    current = cluster.etcd.target
    installed = cluster.etcd.finished
    build = installed.as_build if installed.number > current.confirmed.number else current.build
    return _propose(cluster, current.moved_to(build, cluster.now, is_stable=cluster.is_stable), absent)


def reboot(cluster: Cluster, absent: Sequence[str] = ()) -> Plan:
    offers.check_may_replace(cluster.etcd.confirmed, is_reboot=True)
    return _offer(cluster, _login(cluster), replace(_new_rollout(cluster, [_MACHINE_LIST], absent), is_reboot=True))


def control(cluster: Cluster, change: Callable[[Rollout], Rollout]) -> None:
    """Run `pause`, `resume` or `abort`."""
    _login(cluster)
    stored = cluster.etcd.rollout
    if change is transitions.abort and stored and stored.state == RolloutState.OFFERED:
        Plan(cluster, stored).withdraw()
    elif rollout := cluster.etcd.confirmed:
        cluster.change(rollout, change(rollout))


def restore(cluster: Cluster, backup: Etcd) -> None:
    """Run `nodebake recover`. The machines keep their disks."""
    _login(cluster)
    cluster.note("restore")
    lost = cluster.etcd.rollout
    cluster.etcd = backup.copy()
    cluster.etcd_id = f"restored at {cluster.now}"
    cluster.expected.is_restored = True
    stored = backup.rollout
    if stored is None and lost and (lost.is_active or lost.state == RolloutState.PAUSED):
        stored = replace(lost, sequence=-1)
    if stored and stored.sequence != len(cluster.written):
        checked = transitions.reject_if_outdated(stored, len(cluster.written))
        assert checked.state == RolloutState.ABORTED, "a restored rollout goes on"
        cluster.write(checked)
    follower.synchronize(cluster)


def reinstall(cluster: Cluster, machine: Machine, iso: Edition) -> None:
    cluster.note("newer ISO" if iso.number > cluster.expected.newest.number else "older ISO", f"{machine.name}: {iso}")
    files = cluster.media.files(iso, machine.name)
    machine.iso = iso
    machine.disk = Disk(files, files, files, machine.disk.os and iso.os, is_new=True)
    machine.is_on = True
    machine.highest_sequence = 0
    machine.remaining_ticks = 0
    machine.reboots = []
    machine.touched_at = cluster.now


def apply(cluster: Cluster, machine: Machine, build: Edition) -> None:
    """Run `nodebake apply` with a machine's tarball."""
    files = cluster.media.files(build, machine.name)
    heads = [Head(edition.manifest.lineage) for edition in (files, cluster.head, machine.disk.highest)]
    if error := ancestry.artifact_refusal(heads[0], heads[1], heads[2]):
        raise error
    cluster.note("applied by hand", f"{machine.name}: {build}")
    machine.hold(cluster.now)
    machine.install(files, files)


def roll_back_by_hand(cluster: Cluster, machine: Machine) -> None:
    disk = machine.disk
    if disk.previous is None:
        raise UpdateError("cannot roll back: this machine has no previous payload")
    old = disk.previous.manifest.versions
    if versions.is_irreversible(machine.role, old, disk.software.manifest.versions, is_emulating=disk.is_emulating):
        raise UpdateError("cannot change the minor version")
    cluster.note("rolled back by hand", f"{machine.name}: {disk.previous}")
    machine.hold(cluster.now)
    machine.install(disk.previous, disk.credentials, goes_back=True)


def _login(cluster: Cluster) -> Machine:
    if not cluster.serving:
        raise UpdateError("cannot read the state of the rollout: the API server does not answer")
    return cluster.random.choice(cluster.serving)


def _available(cluster: Cluster, build: Build) -> Build:
    edition = cluster.media.of(build)
    return build._replace(bundle=edition.digest if edition in cluster.entries.values() else "")


def _propose(cluster: Cluster, target: ClusterTarget, absent: Sequence[str], max_rounds: int | None = None) -> Plan:
    plane = _login(cluster)
    offers.check_may_replace(cluster.etcd.confirmed)
    target = replace(target, build=_available(cluster, target.build), confirmed=_available(cluster, target.confirmed))
    has_objects = target.is_rollback or target.build.bundle or plane.disk.credentials.inventory.is_of(target.build)
    target = replace(target, keeps_objects=not has_objects)
    if target.keeps_objects:
        preflight.check_objects(target, cluster.etcd.record)
    confirmed = cluster.media.of(target.confirmed)
    rounds = {_MACHINE_LIST: confirmed.manifest}
    if target.confirmed.bundle:
        all_rounds = {edition.digest: edition.manifest for edition in cluster.media.rounds(confirmed)}
        rounds = offers.remaining_rounds(plane.system, all_rounds, cluster.etcd.confirmed)
    rollout = _new_rollout(cluster, list(rounds)[:max_rounds], absent)
    rollout = replace(rollout, generation=confirmed.number, target=target, is_rollback=target.is_rollback)
    preflight.check_absent(plane.system, [rounds[digest] for digest in rollout.rounds], rollout)
    return _offer(cluster, plane, rollout)


def _new_rollout(cluster: Cluster, rounds: Sequence[str], absent: Sequence[str]) -> Rollout:
    cluster.now += 1
    percent = cluster.random.choice((10, 50, 100))
    return Rollout(rounds[0], 0, cluster.now, percent, TIMEOUT_S, canary_time=20, rounds=rounds, absent=absent)


def _offer(cluster: Cluster, plane: Machine, rollout: Rollout) -> Plan:
    begun, finished = offers._key_progress(plane.system, cluster.etcd.confirmed)
    offer = replace(rollout, keys_begun=begun, keys_finished=finished)
    cluster.write(offer)
    return Plan(cluster, offer, cluster.is_stable)
