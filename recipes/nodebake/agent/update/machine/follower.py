"""Poll the control planes for the rollout, carry out this machine's assignment, and report."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import (
    MAX_PROBLEM_LENGTH,
    MachineReport,
    Phase,
    Rollout,
    RolloutState,
    poll_interval,
)
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import TARGET, ClusterTarget, Position, latest
from nodebake.protocol.updates.update_round import UpdateRound

from ...content.client import Client, ContentError
from ...etcd.client import EtcdError
from ...host import generations, identity
from ...host.crypto import verify_manifest
from ...host.files import write_atomic
from ...host.log import printable
from ...host.system import System
from ...install import generation_record
from ...install.logins import accounts, removed_logins
from ...install.store import generation_store, kept_downloads
from ...kube import api_servers
from ...status import health
from ...status.diagnostics import send_diagnosis
from ...status.monitor import HealthMonitor
from .. import progress
from . import activation, assessment, convergence, local_state, prepare
from .catch_up import CatchUp
from .convergence import Bundles, LocalState, Step
from .download_meter import DownloadMeter
from .report_clients import ReportClients

log = logging.getLogger(__name__)

_NEWS_S = 0.1  # seconds until a new phase is reported
_ACTIVATING_POLL_S = 2
_HEALTH_S = 3  # seconds for which the result of a health check is reported
_MAX_MANIFESTS = 4  # of the current round, of an offer, and of the target's two builds
_COMPARE_S = 30  # seconds between two comparisons with the target while nothing changes
_WITHOUT_ETCD = ("worker", "load-balancer")  # these roles learn the cluster's generation from rollouts
_NOT_CHECKED = "the machine has not checked its health since the rollout became active"


class _Answer(NamedTuple):
    """A control plane's answer to a report.

    Attributes:
        interval: Seconds until the next report.
        generation: Number of the cluster's newest generation, or 0 if the control plane has not sent it.
    """

    source: Client
    interval: float
    rollout: Rollout | None
    target: ClusterTarget | None
    generation: int


class Follower:
    """The part of one machine in rollouts."""

    def __init__(self, system: System, machine: identity.Machine, monitor: HealthMonitor) -> None:
        self._system = system
        self._machine = machine
        self._monitor = monitor
        self._clients = ReportClients(system, machine.role)
        self._report = MachineReport()
        self._interval = poll_interval(0)
        self._manifests: dict[str, UpdateRound] = {}  # by digest, the last used one at the end
        self._listed_planes: set[str] = set()  # the addresses of the control planes in the rollout's manifest
        self._preparation: tuple[tuple[str, Step], Future[Impact]] | None = None  # with its attempt ID and step
        self._missing: dict[int, str] = {}  # ClusterTarget.sequence -> Bundles.missing
        self._position = Position.UNKNOWN, ""
        self._compared: object = None  # the inputs of the last comparison with the target
        self._checked_logins: object = None  # likewise
        self._background = ThreadPoolExecutor(1)
        self._diagnoses = ThreadPoolExecutor(1)  # a preparation that hangs must not block its own diagnosis
        self._health: tuple[float, str] | None = None  # monotonic time of the last check, and its problems
        self._download = DownloadMeter(system)
        self._catch_up = CatchUp(system, machine, self._end_preparation)

    def reconcile(self) -> float:
        """Send the last report, act on the newest rollout, and return the seconds until the next call."""
        with suppress(UpdateError):  # act() reports a damaged file
            if activation.load(self._system).is_running:  # activation.begin() may have been interrupted
                activation.start_unit(self._system)
        self._catch_up.reconcile()  # in this thread, so that no activation begins meanwhile
        if self._machine.role == "worker" and not self._system.path(paths.KUBELET_CERTIFICATE).exists():
            return self._interval
        control_planes = self._control_planes()
        with ThreadPoolExecutor(len(control_planes)) as pool:
            answers = list(filter(None, pool.map(self._send_report, control_planes)))
        self._remember(latest(answer.target for answer in answers))
        rollout = None
        if answers:
            newest = max(answers, key=lambda answer: answer.rollout.sequence if answer.rollout else -1)
            self._interval = newest.interval
            rollout = newest.rollout
        delay = self._follow(rollout, control_planes)
        if answers and generation_store.installed_digest(self._system) and self._report.phase != Phase.ACTIVATING:
            try:
                self._remove_logins(max(answers, key=lambda answer: answer.generation))
                self._compare(control_planes)
            except (AgentError, OSError, ValueError) as error:
                self._position = Position.UNKNOWN, printable(error, MAX_PROBLEM_LENGTH)
        return delay

    def _follow(self, rollout: Rollout | None, control_planes: Sequence[Client]) -> float:
        if rollout is None:
            self._report = MachineReport()  # the last report would become outdated
            return self._interval
        previous = self._report
        progress.store(self._system, rollout)
        try:
            if rollout.is_reboot:
                report = self.act_on_reboot(rollout)
            else:
                report = self.act(rollout, self._round(rollout, control_planes), control_planes)
        except ContentError as error:
            report = MachineReport(reason=str(error))
        except (AgentError, OSError) as error:
            report = MachineReport(phase=Phase.REFUSED, reason=str(error))
        if report.phase == Phase.PREPARING:
            report = replace(report, is_downloading=self._download.is_advancing(rollout.attempt_id))
        report = replace(report, attempt_id=rollout.attempt_id, health_problem=self._health_problem(rollout, report))
        self._report = MachineReport.parse(asdict(report))  # cuts long texts, which control planes would reject
        if (report.phase, report.reason) != (previous.phase, previous.reason):
            _log_report(rollout, report)
        if (report.phase, report.attempt_id) != (previous.phase, previous.attempt_id):
            return _NEWS_S
        return self._wait_for_activation() if report.phase == Phase.ACTIVATING else self._interval

    def act(self, rollout: Rollout, manifest: UpdateRound | None, control_planes: Sequence[Client]) -> MachineReport:
        """Begin an activation if this machine has an assignment and is ready for it. Return the machine's report.

        Args:
            manifest: The current round, or None if the rollout has no bundle.

        Raises:
            ContentError: A download has failed, and a later call tries again.
            AgentError: The machine refuses the update.
            OSError: The machine's disk fails.
        """
        target = self._target_of(rollout)
        if activation.load(self._system).is_running:  # the machine's files are being replaced
            return MachineReport(phase=Phase.ACTIVATING)
        if self._catch_up.problem:  # the machine installs the update without an assignment
            return MachineReport(phase=Phase.SKIPPED)
        report = MachineReport(phase=Phase.SKIPPED, reason="a later plan has replaced this rollout")
        if target:
            report = self._converge(rollout, target, self._bundles(target, manifest, control_planes), control_planes)
        self._discard_if_idle(report)
        if report.phase == Phase.DONE:
            return replace(report, reason=report.reason or self._system.text(paths.LOADER_WARNING) or "")
        return report

    def act_on_reboot(self, rollout: Rollout) -> MachineReport:
        """Like act(), for the rollout of `nodebake reboot`."""
        local = local_state.read(self._system, self._machine)
        report = assessment.assess_reboot(rollout, local)
        if not self._catch_up.problem:
            self._discard_if_idle(report)
        if assessment.next_action(rollout, local.name, report.phase, progress.highest_sequence(self._system)) is None:
            return report
        activation.begin(self._system, assessment.plan_reboot(rollout, local))
        return MachineReport(phase=Phase.ACTIVATING)

    def _discard_if_idle(self, report: MachineReport) -> None:
        if report.phase in (Phase.DONE, Phase.SKIPPED) and (self._preparation is None or self._preparation[1].done()):
            self._preparation = None
            prepare.discard(self._system)

    def _target_of(self, rollout: Rollout) -> ClusterTarget | None:
        """Return the rollout's target, unless this machine knows a later plan. Store the target if it is confirmed."""
        target = rollout.current_target
        if target is None or rollout.state == RolloutState.OFFERED:
            return target
        if self._machine.role == "control-plane":
            self._require_in_etcd(target)
        stored = generations.record(self._system).target or target
        is_alike = (stored.confirmed.number, stored.is_rollback) == (target.confirmed.number, target.is_rollback)
        self._remember(target)
        if is_alike and stored.sequence >= target.sequence:
            return replace(target, is_restored=stored.is_restored or target.is_restored)
        is_replaced = stored.sequence > target.sequence and stored.confirmed.number >= target.confirmed.number
        return None if is_replaced else target

    def _require_in_etcd(self, target: ClusterTarget) -> None:
        """Raise ContentError until etcd confirms a target, so that no content service can move a control plane."""
        recorded = generations.record(self._system).target
        if not target.is_confirmed_by(recorded):
            with suppress(EtcdError, OSError):  # this works even if the control plane's API server is down
                recorded = generation_record.synchronize(self._system).target
        if not target.is_confirmed_by(recorded):
            raise ContentError("waiting until etcd confirms the target generation of the rollout")

    def _remember(self, target: ClusterTarget | None) -> None:
        if target and self._machine.role != "control-plane":  # a control plane's copy comes only from etcd
            with suppress(OSError):  # a machine with a full disk must still report that
                generations.remember_target(self._system, target)

    def _converge(
        self, rollout: Rollout, target: ClusterTarget, bundles: Bundles, control_planes: Sequence[Client]
    ) -> MachineReport:
        manifest = bundles.credentials
        keys = manifest.keys if manifest else Keys()
        local = local_state.read(self._system, self._machine, manifest)
        decision = convergence.decide(local, target, bundles)
        report = assessment.assess(rollout, keys, local, decision)
        step = decision.step
        if manifest and rollout.is_started:
            _remember_followed(self._system, local, manifest)
        if step and report.phase == Phase.PREPARING:
            work = partial(prepare.prepare, self._system, local, step, bundles, target.build.bundle, control_planes)
            try:
                if not target.is_rollback:
                    generations.check(self._system)
                impact = self._prepare(rollout.attempt_id, step, work)
            except ContentError:
                raise
            except (AgentError, OSError) as error:
                if isinstance(error, prepare.MissingPartError) and target.is_rollback and not bundles.missing:
                    self._missing[target.sequence] = error.part
                    return report
                return replace(report, phase=Phase.REFUSED, reason=str(error))
            if impact is None:
                return report
            report = assessment.prepared(step, local, impact)
            report = replace(report, overwrites_way_back=assessment.overwrites_rollback_os(target, step, local))
            staged = generation_store.prepared(self._system)
            if staged and rollout.is_started and step.credentials != local.credentials:
                accounts.take_from(self._system, staged.node_files)  # a replaced key stops working before the turn
        sequence = progress.highest_sequence(self._system)
        action = assessment.next_action(rollout, local.name, report.phase, sequence, report.is_optional)
        if action is None:
            return report
        if step:
            kept_downloads.forget(self._system)  # from now on, a generation and a slot have the files
            activation.begin(self._system, assessment.plan_step(rollout, target, step, local, report))
        else:
            activation.begin(self._system, assessment.plan_follow_up(action, rollout, keys, local))
        return MachineReport(phase=Phase.ACTIVATING)

    def _remove_logins(self, answer: _Answer) -> None:
        target = generations.record(self._system).target
        if target and answer.generation < target.confirmed.number:  # the answer would lack the update's new logins
            return
        inputs = answer.generation, generation_store.installed_digest(self._system), self._system.read(paths.ACCOUNTS)
        if answer.generation and inputs != self._checked_logins:
            removed_logins.learn_from(
                self._system, answer.source, answer.generation, keeps_one=self._machine.role == "control-plane"
            )
            if removed_logins.read(self._system) or generation_store.prepared(self._system):  # also after a power cut
                accounts.apply(self._system)
            self._checked_logins = inputs

    def _compare(self, control_planes: Sequence[Client]) -> None:
        """Find the machine's position for `nodebake status`, whatever the rollout does."""
        target = generations.record(self._system).target
        digest = generation_store.installed_digest(self._system)
        inputs = target, digest, self._report.phase, time.monotonic() // _COMPARE_S
        if target is None or inputs == self._compared:
            return
        self._compared = inputs
        manifest = self._manifest(target.confirmed.bundle, control_planes)
        local = local_state.read(self._system, self._machine, manifest)
        decision = convergence.decide(local, target, self._bundles(target, manifest, control_planes))
        self._position = decision.position, decision.reason
        write_atomic(self._system.path(paths.POSITION), json.dumps(self._position), mode=0o644)

    def _wait_for_activation(self) -> float:
        """Wait until the activation ends or the next report is due. The coordinator should learn of the end at once."""
        due = time.monotonic() + max(self._interval, _ACTIVATING_POLL_S)
        while time.monotonic() < due and activation.load(self._system).is_running:
            time.sleep(_NEWS_S)
        return 0

    def _health_problem(self, rollout: Rollout, report: MachineReport) -> str:
        if self._machine.role == "worker" or report.phase == Phase.ACTIVATING:
            self._health = None
            return ""
        if not rollout.is_active:  # a check takes 0.3 s of processor time
            return _NOT_CHECKED
        if self._health is None or time.monotonic() - self._health[0] > _HEALTH_S:
            problems = "; ".join(health.find_problems(self._system))
            self._health = time.monotonic(), problems
        return self._health[1]

    def _control_planes(self) -> list[Client]:
        """Return clients for the control planes of the payload and of the update. Any of them may lead."""
        addresses = {server.host for server in api_servers.listed(self._system.path(paths.API_SERVERS).read_text())}
        return self._clients.current(addresses | self._listed_planes)

    def _send_report(self, control_plane: Client) -> _Answer | None:
        """Send the last report to a control plane, and return its answer, if any."""
        fields = asdict(self._report) | {"position": self._position}
        if (problems := self._monitor.problems) is not None:  # for `nodebake status --cluster`
            fields["problems"] = printable("; ".join(problems), MAX_PROBLEM_LENGTH)
        try:
            answer = control_plane.poll(f"/update/reports/{self._machine.node}", fields)
            if "diagnose" in answer:
                self._diagnoses.submit(send_diagnosis.send, control_plane, answer["diagnose"], self._machine.node)
            rollout = Rollout.parse(answer["rollout"]) if answer["rollout"] else None
            target = TARGET.convert(answer["target"]) if answer.get("target") else None
            return _Answer(control_plane, answer["interval"], rollout, target, answer.get("generation", 0))
        except UnreadableRecord as error:
            log.warning("ignoring the control plane %s: %s", control_plane.address, error)
            return None
        except (ContentError, ValueError, KeyError, TypeError) as error:
            log.debug("cannot send this machine's update report to %s: %s", control_plane.address, error)
            return None

    def _round(self, rollout: Rollout, control_planes: Sequence[Client]) -> UpdateRound | None:
        digest = rollout.manifest if rollout.has_bundle else ""
        manifest = self._manifest(digest, control_planes, f"/update/manifest/{self._machine.node}")
        if manifest:
            self._listed_planes = {item.address for item in manifest.machines.values() if item.role == "control-plane"}
        return manifest

    def _bundles(
        self, target: ClusterTarget, manifest: UpdateRound | None, control_planes: Sequence[Client]
    ) -> Bundles:
        software = self._manifest(target.build.bundle, control_planes) if target.is_rollback else manifest
        return Bundles(manifest, software, self._missing.get(target.sequence, ""))

    def _manifest(self, digest: str, control_planes: Sequence[Client], path: str = "") -> UpdateRound | None:
        """Return the verified manifest with a digest, or None if the digest is "" or this machine is not listed."""
        if not digest:
            return None
        manifest = self._manifests.pop(digest, None)
        if manifest is None:
            signed = prepare.download(control_planes, path or f"/payloads/{digest}", digest)
            manifest = verify_manifest(self._system, signed)
        self._manifests = dict([*self._manifests.items(), (digest, manifest)][-_MAX_MANIFESTS:])
        return manifest if self._machine.node in manifest.machines else None

    def _end_preparation(self) -> None:
        """Wait for a preparation, and forget its result, because the machine has room for one prepared generation."""
        if self._preparation:
            wait([self._preparation[1]])
        self._preparation = None

    def _prepare(self, attempt_id: str, step: Step, work: Callable[[], Impact]) -> Impact | None:
        """Prepare in the background, so that reports go on. Return None until prepare() has returned or raised."""
        if self._preparation is None or self._preparation[0] != (attempt_id, step):
            self._preparation = (attempt_id, step), self._background.submit(work)
        future = self._preparation[1]
        if wait([future], timeout=4).not_done:
            return None
        if error := future.exception():
            if isinstance(error, ContentError):
                self._preparation = None
            raise error.with_traceback(None)
        return future.result()


def _remember_followed(system: System, local: LocalState, manifest: UpdateRound) -> None:
    if local.role not in _WITHOUT_ETCD or local.credentials != manifest.machines[local.name].node_files:
        return
    generations.remember(system, GenerationRecord(Head(manifest.lineage)))


def _log_report(rollout: Rollout, report: MachineReport) -> None:
    level = logging.WARNING if report.phase in (Phase.REFUSED, Phase.FAILED) else logging.INFO
    reason = f": {report.reason}" if report.reason else ""
    log.log(level, "%s: this machine %s%s", rollout.title, progress.describe_phase(rollout, report.phase), reason)
