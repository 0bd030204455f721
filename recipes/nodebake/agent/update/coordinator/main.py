"""Observe the cluster, carry out the coordinator's part of the assignments, and store the scheduler's next state.

Every control plane runs a coordinator, but only the leader acts. Another control plane takes over when the rollout has
not changed for a while. The leader changes a Node only while the stored rollout names the Node, and all of its work can
be repeated. So the next leader completes whatever is interrupted.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import replace

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import (
    Assignment,
    MachineReport,
    Rollout,
    RolloutState,
    WaitingFor,
    poll_interval,
)
from nodebake.protocol.updates.update_round import UpdateRound, parse

from ...content.client import Client
from ...host import generations
from ...host.crypto import verify_manifest
from ...host.log import printable
from ...host.system import System
from ...kube import events
from . import commit, drain, held_claims, key_rotation, scheduler, transitions
from .data_saver import DataSaver
from .evicted_pods import EvictedPods
from .lease import TAKEOVER_S, Lease, LeaseLost
from .readiness import WorkloadCheck
from .rollout_configmap import OBJECT_REFERENCE, RolloutConfigMap
from .scheduler import Observation

log = logging.getLogger(__name__)

_SHOW_RESULT_S = 60  # `nodebake reboot` has to see its result before the target's rollout returns
_STEP_S = 8  # while a rollout is active, the leader stores its progress after this time
_HUNG_S = 600  # a longer step is given up, once the wait's deadline has passed too
_MAX_ELAPSED_S = 60  # a longer gap between two writes is an outage of the API server, and uses up no deadline
_SLOW_POLL_S = 2.0  # for waits that need requests to the API server, and for control planes that do not lead
_FAST_POLL_S = 0.25
_REPORTS_READ_PER_S = 2500


def publish(content: Client, rollout: Rollout) -> None:
    """Give the rollout to this control plane's content service, from which the machines get it.

    Raises:
        OSError: The content service does not answer, or lacks the update bundle.
    """
    content.poll("/update/rollout", _for_machines(rollout), "PUT")


def _for_machines(rollout: Rollout) -> Json:
    return replace(rollout, consent={}, advice="").document()  # only control planes need these fields


def fetch_reports(content: Client, rollout: Rollout) -> dict[str, MachineReport]:
    """Publish the rollout, and return machine name -> report for all machines.

    Raises:
        OSError: The content service does not answer, or lacks the update bundle.
    """
    publish(content, rollout)
    answer = content.poll("/update/reports", method="GET")
    reports = {name: MachineReport.parse(fields) for name, fields in answer.items()}
    # Another process may have published an older rollout between the two requests. Offline machines name no attempt.
    return {
        name: report if report.attempt_id in ("", rollout.attempt_id) else MachineReport()
        for name, report in reports.items()
    }


class Coordinator:
    """The coordinator of one control plane.

    Args:
        name: Name of this control plane.
        content: Client for this control plane's content service.
    """

    def __init__(self, system: System, name: str, content: Client) -> None:
        self._system = system
        self._name = name
        self._content = content
        self._config_map = RolloutConfigMap(system, system.path(paths.UPDATE_RUNTIME))
        self._api = self._config_map.api
        self._lease = Lease(self._renew)
        self._stored = Rollout("", 0, 0, 0, 0, sequence=-1)  # the last rollout that was read or written
        self._changed_at = 0.0  # monotonic time at which the sequence last changed
        self._step_end = 0.0  # monotonic time at which the current step has to be stored
        self._manifest: tuple[str, UpdateRound] | None = None  # with its digest
        self._roles: dict[str, str] = {}
        # Work in progress. It belongs to one attempt of one leader.
        self._attempt_id = ""
        self._zones: dict[str, str] | None = None
        self._drains: dict[str, drain.NodeDrain] = {}
        self._evicted = EvictedPods(system)
        self._work: dict[str, Iterator[str]] = {}
        self._completed: dict[str, int] = {}  # the number of finished parts of each work
        self._workloads = WorkloadCheck(system)
        self._saver = DataSaver(system)
        self._work_state: RolloutState | None = None
        self._commit_warnings: list[str] = []

    def reconcile(self) -> float:
        """Pass the rollout on to the machines, and advance it by one step if this control plane leads.

        Returns:
            The seconds until the next call.

        Raises:
            ApiError: The API server has refused to read or write the rollout.
            OSError: The API server or the content service does not answer.
        """
        rollout = self._config_map.read()
        if rollout:
            self._note(rollout)
        if not (rollout and rollout.saves_data and rollout.leader == self._name):
            self._saver.stop()
        if (confirmed := self._config_map.confirmed) and (target := confirmed.current_target):
            with suppress(OSError):  # a full disk must not stop the rollout
                generations.remember_target(self._system, target)
        if time.monotonic() - self._changed_at > _SHOW_RESULT_S:
            standing = transitions.for_late_machines(rollout, generations.record(self._system).target)
            if standing and standing.manifest in self._content.stored_blobs():
                self._config_map.write(replace(standing, leader=self._name))
                return 0
        if rollout is None:
            return poll_interval(0)
        if rollout.leader == self._name:
            return self._lead(rollout)
        self._attempt_id = ""
        if time.monotonic() - self._changed_at > TAKEOVER_S and self._needs_leader(rollout):
            if self._config_map.write(replace(rollout, leader=self._name)):
                log.info("this control plane now coordinates the rollout, in place of %s", rollout.leader)
            return 0
        publish(self._content, rollout)
        return _SLOW_POLL_S if rollout.is_active else poll_interval(0)

    def _note(self, rollout: Rollout) -> None:
        if rollout.sequence != self._stored.sequence:
            self._changed_at = time.monotonic()
        self._stored = rollout

    def _elapsed(self) -> float:
        return min(time.monotonic() - self._changed_at, _MAX_ELAPSED_S)

    def _needs_leader(self, rollout: Rollout) -> bool:
        if rollout.is_active:
            return True
        reports = self._reports(rollout)
        return self._name in reports and scheduler.advance(rollout, Observation(self._roles, reports)) != rollout

    def _lead(self, rollout: Rollout) -> float:
        self._step_end = time.monotonic() + _STEP_S
        try:
            with self._lease.held() if rollout.is_active else nullcontext():
                seen = self._observe(rollout)
        except LeaseLost:
            log.info("the rollout has changed during a step of this control plane, so that step has ended")
            return 0
        rollout = self._stored
        desired = self._advance(seen)
        has_changed = replace(desired, waited=rollout.waited) != rollout
        is_due = has_changed or (rollout.is_active and self._elapsed() > _STEP_S)
        has_moved = (desired.state, desired.assignments) != (rollout.state, rollout.assignments)
        if is_due and self._store(desired):
            self._announce(rollout, desired)
            if has_moved:
                return 0
        if not desired.is_active:
            return poll_interval(0)
        is_slow = desired.waiting_for in (WaitingFor.DRAIN, WaitingFor.WORKLOADS) or seen.error or seen.saving
        return max(_SLOW_POLL_S if is_slow else _FAST_POLL_S, len(self._roles) / _REPORTS_READ_PER_S)

    def _advance(self, seen: Observation) -> Rollout:
        desired = scheduler.advance(self._stored, replace(seen, elapsed=self._elapsed(), now=time.time()))
        if (self._stored.state, desired.state) == (RolloutState.OFFERED, RolloutState.ABORTED):
            return self._config_map.confirmed or desired
        return desired

    def _store(self, rollout: Rollout) -> bool:
        """Write the rollout. Return False if another writer was faster."""
        sent_at = time.monotonic()
        stored = self._config_map.write(rollout)
        if stored:
            self._lease.extend(sent_at)
            self._note(stored)
        return stored is not None

    def _renew(self) -> bool:
        """Store the time that has passed, and return whether the step may continue in its own thread."""
        renewed = replace(self._stored, waited=round(self._stored.waited + self._elapsed(), 1))
        is_hung = time.monotonic() - self._step_end > _HUNG_S and renewed.waited > renewed.deadline
        if is_hung:
            problem = f"the coordinator on {self._name} hangs. Run there: sudo systemctl restart nodebake-update"
            log.warning("%s", problem)
            renewed = self._advance(Observation(error=problem))
        if not self._store(renewed):
            return False
        with suppress(OSError):  # the service withholds a rollout that is not repeated. poll() is not thread-safe
            self._content.call("PUT", "/update/rollout", _for_machines(self._stored))
        return not is_hung

    def _announce(self, before: Rollout, after: Rollout) -> None:
        if after.message == before.message:
            return
        reasons = ((after.pause_reason, before.pause_reason), (after.warning, before.warning))
        is_warning = any(new and new != old for new, old in reasons)
        level = logging.WARNING if is_warning else logging.INFO
        log.log(level, "rollout of the %s: %s", after.title, after.summary)
        events.note(self._api, OBJECT_REFERENCE, "Update", after.summary, is_warning=is_warning)

    def _observe(self, rollout: Rollout) -> Observation:
        """Do the work of one step. An error becomes a wait with a deadline, like everything else."""
        if rollout.attempt_id != self._attempt_id:
            self._attempt_id = rollout.attempt_id
            self._zones = None
            self._drains = {}
            self._evicted = EvictedPods(self._system)
            self._work_state = None
        try:
            reports = self._reports(rollout)
            seen = Observation(self._roles, reports)
        except (AgentError, OSError) as error:
            seen = Observation(
                error=f"cannot read the update bundle and the machines' reports: {printable(error, 300)}"
            )
        try:
            seen = replace(seen, released=self._release(rollout, seen))
            removals = () if rollout.state == RolloutState.FINISHED else rollout.consent
            self._evicted.restore(rollout.assignments.keys() - seen.released, removals)
            seen = replace(seen, missing_pods=self._evicted.missing)
            return seen if seen.error else self._observe_kubernetes(rollout, seen)
        except (AgentError, OSError) as error:
            return replace(seen, error=f"cannot coordinate the rollout: {printable(error, 300)}")

    def _reports(self, rollout: Rollout) -> dict[str, MachineReport]:
        if self._manifest is None or self._manifest[0] != rollout.manifest:
            blob = self._content.send("GET", f"/blobs/{rollout.manifest}")
            manifest = verify_manifest(self._system, blob) if rollout.has_bundle else parse(blob)
            self._manifest = rollout.manifest, manifest
            self._roles = manifest.roles
        reports = fetch_reports(self._content, rollout)
        if reports.keys() != self._roles.keys():
            raise AgentError("the content service has just received another update")
        return reports

    def _within_step(self, keys: Iterable[str]) -> Iterator[str]:
        """Yield keys until the step's time is used up. The order is random, so that no key is left out for long."""
        shuffled = list(keys)
        random.shuffle(shuffled)
        for key in shuffled:
            yield key
            if time.monotonic() > self._step_end:
                return

    def _release(self, rollout: Rollout, seen: Observation) -> set[str]:
        released = set()
        names = set(rollout.assigned(Assignment.RELEASE))
        if rollout.state == RolloutState.ABORTED:  # the last step may have cordoned Nodes after `abort` released them
            names.update(self._drains)
        for name in self._within_step(names):
            outcome = str(seen.reports[name].phase) if name in seen.reports else "unknown"
            drain.release(self._api, name, f"{outcome}: {rollout.title}")
            self._drains.pop(name, None)
            released.add(name)
        return released

    def _observe_kubernetes(self, rollout: Rollout, seen: Observation) -> Observation:
        draining = rollout.assigned(Assignment.DRAIN)
        if rollout.state != RolloutState.ABORTED:
            self._drains = {name: self._drains[name] for name in draining if name in self._drains}
        if rollout.state != self._work_state:
            self._work_state = rollout.state
            self._work = {}
            self._workloads = WorkloadCheck(self._system)
            self._commit_warnings = []
        if rollout.state in (RolloutState.VERIFYING, RolloutState.COMMITTING):
            return self._end_round(rollout, seen)
        if rollout.state != RolloutState.UPDATING:
            self._zones = None
            return seen
        if rollout.saves_data:
            return self._save_data(rollout, seen)
        if rollout.restores_objects and self._manifest:
            pending = commit.unapplied_objects(self._api, rollout, self._manifest[1])
            if rollout.held_claims and not rollout.images and (not pending or rollout.skips_objects):
                return self._release_claims(rollout, seen)
            return replace(seen, pending=pending, helm=commit.helm_progress(self._api, rollout))
        if self._zones is None:
            self._zones = drain.zones(self._api)
        seen = replace(seen, zones=self._zones)
        if draining:
            return self._drain(rollout, seen)
        if rollout.assignments.keys() - seen.released:
            return seen
        keys = self._within_step(rollout.workloads)
        return replace(
            seen,
            recovered={
                key for key in keys if drain.has_recovered(self._system, self._api, key, rollout.workloads[key])
            },
        )

    def _drain(self, rollout: Rollout, seen: Observation) -> Observation:
        for name in self._within_step(rollout.assigned(Assignment.DRAIN) - self._drains.keys()):
            self._drains[name] = drain.NodeDrain(self._system, self._api, name)
        version = drain.pods_version(self._api)
        try:
            hook = commit.running_hook(self._system, self._api)  # any Node may have the hook's pod, or its database
        except UnreadableRecord:
            if not rollout.is_rollback:
                raise
            hook = ""
        results = {}
        workloads: dict[str, int] = {}
        for name in self._within_step(self._drains):
            is_forced = rollout.is_forced and name in rollout.blocked_drains
            if hook and not is_forced:
                results[name] = f"waiting until the hook {hook} has ended"
                continue
            results[name] = self._drains[name].step(
                version, rollout.workloads, is_forced=is_forced, reboots=rollout.batch_reboots, save=self._evicted.save
            )
            workloads = self._drains[name].workloads | workloads
        return replace(seen, drains=results, new_workloads=workloads)

    def _end_round(self, rollout: Rollout, seen: Observation) -> Observation:
        """Continue the work of the states VERIFYING and COMMITTING, and observe what is left."""
        if not rollout.provisional_generation or self._manifest is None:
            # The rollout had finished before, and has only updated late machines since.
            is_due = rollout.images and rollout.state == RolloutState.VERIFYING
            return replace(seen, readiness=self._workloads.observe(rollout)) if is_due else seen
        manifest = self._manifest[1]
        if rollout.state == RolloutState.COMMITTING:
            pending = self._continue(
                "commit", lambda: commit.run(self._system, rollout, manifest, self._commit_warnings.append)
            )
            warning = "; ".join(self._commit_warnings)
            return replace(seen, pending=pending, completed=self._completed["commit"], warning=warning)
        unapplied = commit.unapplied_objects(self._api, rollout, manifest)
        if rollout.unsaved:
            return self._end_round_without_objects(rollout, manifest, replace(seen, pending=unapplied))
        if unapplied == commit.NOT_TRIED:
            return replace(seen, pending=unapplied)
        pending = self._continue("revoke", lambda: commit.revoke(self._system, rollout))
        if unapplied and not rollout.skips_objects:
            return replace(seen, pending=unapplied, helm=commit.helm_progress(self._api, rollout), can_skip=True)
        if rollout.held_claims:
            return self._release_claims(rollout, seen)
        if pending := pending or key_rotation.blocker(self._api, manifest.keys, seen.reports):
            return replace(seen, pending=pending)
        readiness = self._workloads.observe(rollout)
        if readiness.unready:
            pending = self._continue("keys", lambda: commit.finish_keys(self._system, rollout, manifest))
            seen = replace(seen, completed=self._completed["keys"])
        return replace(seen, pending=pending, readiness=readiness)

    def _end_round_without_objects(self, rollout: Rollout, manifest: UpdateRound, seen: Observation) -> Observation:
        """Finish the round's credentials and keys. After the last round, save the data."""
        if not (seen.pending or rollout.skips_objects) and (
            refusal := commit.refused_credentials(self._system, self._api)
        ):
            return replace(seen, pending=refusal, can_skip=True)  # the update's objects may repair the cause
        pending = seen.pending or key_rotation.blocker(self._api, manifest.keys, seen.reports)
        if pending or not rollout.saves_data:
            return replace(seen, pending=pending)
        if pending := self._continue("keys", lambda: commit.finish_keys(self._system, rollout, manifest)):
            return replace(seen, pending=pending, completed=self._completed["keys"])
        return self._save_data(rollout, seen)

    def _save_data(self, rollout: Rollout, seen: Observation) -> Observation:
        node = rollout.unsaved.node if rollout.unsaved else self._name
        if node != self._name and scheduler.is_available(node, seen):  # the scheduler hands the lead over
            return seen
        return replace(seen, saving=self._saver.observe(rollout))

    def _release_claims(self, rollout: Rollout, seen: Observation) -> Observation:
        if pending := held_claims.release(self._system, rollout):
            return replace(seen, pending=pending, can_skip=True)
        return replace(seen, pending="the pods are starting with the returned data", has_released_claims=True)

    def _continue(self, name: str, begin: Callable[[], Iterator[str]]) -> str:
        """Work until the step's time is used up. Return what is left, or ""."""
        if name not in self._work:
            self._completed[name] = 0
        work = self._work.pop(name, None) or begin()  # after an error, the work has to begin again
        remaining = ""
        self._lease.check()  # some parts of the work change etcd or the content store, without the API server
        for message in work:
            if not message.endswith(key_rotation.RETRYING):
                self._completed[name] += 1
            if time.monotonic() > self._step_end:
                remaining = message
                break
            self._lease.check()
        self._work[name] = work
        return remaining
