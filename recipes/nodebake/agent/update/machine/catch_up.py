"""Bring a machine that is behind to the last finished generation, with a bundle from the control planes.

A control plane compares itself with etcd's record all the time. Other machines catch up only while they are new.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from nodebake.protocol import paths, versions
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates import rotation
from nodebake.protocol.updates.ancestry import Head, Relation, relation
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.update_round import UpdateRound

from ...content.client import ContentError, client_context, local_client
from ...content.index import FINISHED, STARTED
from ...etcd import client as etcd
from ...helpers import cluster_guard
from ...host import files, generations
from ...host.identity import Machine, identity
from ...host.system import System, run
from ...install import generation_record, move_from_0_3, rollback
from ...install.artifact import Reason
from ...install.checks import version_check
from ...install.entry import activate
from ...install.logins import accounts, removed_logins
from ...install.store import generation_store
from ...kube import api_servers
from . import activation, behind, new_machine, offers, prepare
from .new_machine import Installation
from .offers import Offer

log = logging.getLogger(__name__)

_INTERVAL_S = 10
_RETRY_S = 60  # after a failure, because an attempt may copy a payload
_INSTALL_S = 600  # afterwards first boot continues the installation
_API_SERVER = "kube-apiserver.service"
_UNKNOWN_AUTHORITY = "CERTIFICATE_VERIFY_FAILED"  # in OpenSSL's message


def record_finished(system: System, manifest_digest: str, manifest: UpdateRound) -> None:
    """Record that all control planes have a round of an update, and keep its files for those that come later.

    Raises:
        EtcdError: etcd has no majority.
        OSError: The content service does not answer.
    """
    content = local_client(60)
    blobs = sorted(manifest.digests & content.stored_blobs())
    content.call("PUT", f"/entries/{FINISHED}", [manifest_digest, *blobs])
    finished = GenerationRecord(finished=Finished(manifest.generation, manifest.keys, manifest.versions))
    generation_record.synchronize(system, change=lambda record: record.merge(finished))


def record_installation(system: System, record: GenerationRecord) -> GenerationRecord:
    """Add this control plane's generation to the record if no rollout has installed it. Return the new record.

    Once the generation is finished, keep its facts for the next plan.

    Args:
        record: The result of generation_record.synchronize().

    Raises:
        EtcdError: etcd has no majority, or is full.
        OSError: The machine's disk fails.
    """
    head = generations.of_node_files(system)
    digest = generation_store.installed_digest(system)
    if head is None or not digest:
        return record
    running = head.generation
    if record.finished and record.finished.generation.number >= running.number:
        marker = generations.last_finished(system)
        was_finished = marker is not None and marker.generation == running
        if was_finished and generation_store.has_activated_prepared(system):
            generation_store.discard_prepared(system)  # no rollout deletes the keys that _install() staged
        if record.finished.generation == running and not was_finished:
            files.write_atomic(system.path(paths.FINISHED_GENERATION), head.to_json())
        return record
    if rollback.credentials_digest(system) or digest == activation.load(system).new_node_files_digest:
        return record
    keys = rotation.read(system.path(paths.KEY_STATE))
    local = Finished(running, keys, versions.installed(system.path(paths.VERSIONS)))
    name = identity(system).node
    names = [server.name for server in api_servers.listed(system.path(paths.API_SERVERS).read_text())]
    return generation_record.synchronize(system, change=lambda current: current.with_installation(name, local, names))


def is_suitable(
    entry: str, manifest: UpdateRound, local: behind.Installed, cluster: Finished | None, head: Head | None
) -> bool:
    """Return whether a control plane may install a bundle outside of a rollout.

    Args:
        entry: The bundle's entry in another control plane's content store.
        manifest: The bundle's verified manifest.
        local: What the control plane has.
        cluster: The last finished generation, or None if etcd does not answer the control plane.
        head: The cluster's generation, or None in the same case.
    """
    if cluster is None or head is None:  # the API server still starts only after etcd has confirmed the generation
        descends = relation(manifest.lineage, local.highest.lineage) in (Relation.SAME, Relation.DESCENDANT)
        return entry == FINISHED and descends and manifest.generation.number > local.highest.generation.number
    if manifest.generation == cluster.generation:
        return True
    # No bundle has a generation that was applied by hand. A running update then repairs the machine, unless the update
    # changes keys or versions, which have to change in order.
    is_later = manifest.generation.number > cluster.generation.number
    is_alike = manifest.keys.number == cluster.keys.number and manifest.versions == cluster.versions
    return entry == STARTED and is_later and is_alike and head.includes(manifest.lineage)


def check_etcd_machine(system: System) -> float:
    """Compare an etcd machine with the cluster's generation, and return the seconds until the next call.

    A member with a fork keeps running, because the cluster may need its vote.
    """
    with suppress(etcd.EtcdError):  # nodebake-heal.service reports a missing majority
        refusal = behind.refusal(system, generation_record.synchronize(system).newest)
        if refusal or not system.exists(paths.NEW_MACHINE):  # CatchUp reports for a new machine
            behind.report(system, refusal)
    return _INTERVAL_S


class CatchUp:
    """Compares a machine with the last finished generation, and installs that generation if necessary.

    Args:
        before_install: Called before the prepared generation is replaced.

    Attributes:
        problem: Why the machine is out of service, with the remedy. Empty if it is not known to be behind.
    """

    def __init__(self, system: System, machine: Machine, before_install: Callable[[], None]) -> None:
        self._machine = machine
        self._system = system
        self._before_install = before_install
        self._due = 0.0  # monotonic time of the next check
        self._last_checked: behind.Installed | None = None
        self.problem = ""

    def reconcile(self) -> None:
        """Check the machine if a check is due. An installation blocks the caller until it ends."""
        try:
            local = behind.installed(self._system) if self._machine.role == "control-plane" else None
            is_due = time.monotonic() >= self._due or local != self._last_checked
            if is_due and not activation.load(self._system).is_running:
                self._due = time.monotonic() + _INTERVAL_S
                self._last_checked = local
                self._check_accounts()
                if local:
                    self._check_control_plane(local)
                else:
                    self._check_new_machine()
        except (AgentError, OSError, ValueError) as error:  # the caller goes on, because an update may repair the files
            log.debug("cannot compare this machine with the finished generation: %s", error)

    def _check_accounts(self) -> None:
        """Repeat first boot's check while the machine is kept waiting, which can take days."""
        is_waiting = self._system.exists(paths.TOKEN_REJECTED) or self._system.exists(paths.BEHIND)
        if is_waiting and not new_machine.is_changing(self._system) and removed_logins.refresh(self._system):
            accounts.apply(self._system)

    def _check_new_machine(self) -> None:
        if not self._system.exists(paths.NEW_MACHINE):
            if self.problem:
                self._report("")
            return
        # behind.py judges a worker at the moment when it may join, which can be days after its first boot.
        is_worker = self._machine.role == "worker"
        if is_worker and not self._system.exists(paths.BEHIND):
            return
        available = offers.find(self._system, self._machine)
        if available is None:
            return
        if installation := new_machine.choose(self._system, self._machine, available):
            try:
                self._install(installation, available)
            except (AgentError, OSError) as error:
                self._due = time.monotonic() + _RETRY_S
                remedy = f"If this persists, install the machine from a newer ISO. {behind.ADVICE}"
                self._report(f"this machine cannot catch up with {installation.generation}: {error}. {remedy}")
        elif not is_worker:
            self._report("")
            new_machine.finish(self._system)

    def _check_control_plane(self, local: behind.Installed) -> None:
        try:
            record = generation_record.synchronize(self._system)
        except etcd.EtcdError as error:
            self._continue_without_etcd(local, error)
            return
        if record.is_abandoned:
            self._become_new()
            self._catch_up(local, None, None, "", otherwise=behind.ABANDONED)
            return
        if obstacle := behind.obstacle(self._system, local, record):
            self._stop_serving()
            self._report(obstacle)
            return
        if reason := behind.reason(local, record.finished):
            self._stop_serving()
            self._catch_up(local, record.finished, record.newest, reason)
            return
        self._report("")
        new_machine.finish(self._system)
        move_from_0_3.finish(self._system, record_installation(self._system, record).finished)

    def _become_new(self) -> None:
        """Undo the bootstrap of an empty cluster. A new machine catches up even if etcd no longer answers."""
        if not self._system.exists(paths.NEW_MACHINE):
            files.write_atomic(self._system.path(paths.NEW_MACHINE), "")
        self._stop_serving()
        if self._system.exists(paths.KUBELET_CERTIFICATE):  # the site may have replaced the CAs of these certificates
            cluster_guard.forget_cluster(sorted(self._system.path(paths.KUBELET_PKI).glob("kubelet-*"), reverse=True))

    def _continue_without_etcd(self, local: behind.Installed, error: etcd.EtcdError) -> None:
        """Ask the other control planes during an installation: etcd may refuse the certificates of an old ISO."""
        log.debug("cannot read the finished generation: %s", error)
        if generation_store.installed_digest(self._system) and not self._system.exists(paths.NEW_MACHINE):
            self._report("")
            return
        reason = ""
        if _UNKNOWN_AUTHORITY in str(error) or self._has_unknown_peer():
            reason = "this control plane does not trust the cluster, probably because the CAs were replaced"
        self._catch_up(local, None, None, reason)

    def _catch_up(
        self, local: behind.Installed, cluster: Finished | None, head: Head | None, reason: str, otherwise: str = ""
    ) -> None:
        """Install a suitable bundle. Without one, report the reason why the machine needs a bundle, or `otherwise`."""
        obstacle = "No other control plane has newer files for this machine"
        try:
            available = offers.find(self._system, self._machine) or []
            suitable = [offer for offer in available if is_suitable(offer.entry, offer.manifest, local, cluster, head)]
            if suitable:
                newest = max(suitable, key=lambda offer: offer.manifest.generation.number)
                if installation := new_machine.plan(self._system, self._machine, newest, available):
                    self._install(installation, available)
                return
        except (AgentError, OSError) as error:
            self._due = time.monotonic() + _RETRY_S
            reason = reason or "the cluster has finished a later generation than this control plane has"
            obstacle = f"The machine has failed to catch up ({error})"
        remedy = (
            "Copy the newest update bundle with its blobs/ to this machine, and run: sudo nodebake apply BUNDLE."
            " If the machine was removed from the cluster or denied, power it off"
        )
        self._report(f"the API server is out of service: {reason}. {obstacle}. {remedy}" if reason else otherwise)

    def _install(self, installation: Installation, available: Sequence[Offer]) -> None:
        def node_files(manifest: UpdateRound) -> bytes:
            offer = next(offer for offer in available if offer.manifest is manifest)
            return offers.node_files(self._system, self._machine, offer)

        generation, local, step, bundles = installation
        prepare.check_step(self._system, local, step, bundles)
        log.warning("this machine is behind; installing %s from the control planes", generation)
        peers = offers.control_planes(self._system, self._machine)
        self._before_install()
        if self._system.exists(paths.NEW_MACHINE):
            self._report(behind.catching_up(generation))
            new_machine.update_os(self._system, installation, peers)  # first, because the files may need its modules
        if step.changes_files(local):
            version_check.check(self._system, prepare.stage(self._system, local, step, bundles, node_files, peers))
            self._report("")  # the installation waits until the machine has no problem
            activate(self._system, Reason.UPDATE, f"Installing {generation}", seconds=_INSTALL_S)

    def _stop_serving(self) -> None:
        """Restart an API server that was cut off during an update. Its unit then waits in wait_until_current()."""
        if run(["systemctl", "is-active", "--quiet", _API_SERVER]).code == 0:
            run(["systemctl", "--no-block", "restart", _API_SERVER])

    def _has_unknown_peer(self) -> bool:
        for peer in offers.control_planes(self._system, self._machine, client_context()):
            try:
                peer.send("GET", "/healthz")
            except ContentError as error:
                if _UNKNOWN_AUTHORITY in str(error):
                    return True
        return False

    def _report(self, problem: str) -> None:
        behind.report(self._system, problem)
        self.problem = problem
