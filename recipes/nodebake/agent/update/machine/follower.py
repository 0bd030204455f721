"""Poll the control planes for the rollout, carry out this machine's assignment, and report."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import asdict, replace

from nodebake.protocol import paths, versions
from nodebake.protocol.descent import Head, Relation, relation
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.restarts import Impact
from nodebake.protocol.rollout import MAX_PROBLEM_LENGTH, MachineReport, Phase, Rollout, poll_interval
from nodebake.protocol.update_round import UpdateRound

from ...content.client import Client, ContentError
from ...host import generations, identity
from ...host.crypto import verify_manifest
from ...host.log import printable
from ...host.system import System
from ...install import generation_store, rollback, version_check
from ...kube import api_servers
from ...status import health, send_diagnosis
from ...status.monitor import HealthMonitor
from .. import progress
from . import activation, assessment, os_trial, prepare
from .activation import Activation
from .assessment import LocalState
from .catch_up import CatchUp
from .report_clients import ReportClients

log = logging.getLogger(__name__)

_NEWS_S = 0.1  # seconds until a new phase is reported
_ACTIVATING_POLL_S = 2
_HEALTH_S = 3  # seconds for which the result of a health check is reported
_WITHOUT_ETCD = ("worker", "load-balancer")  # these roles learn the cluster's generation from rollouts
_NOT_CHECKED = "the machine has not checked its health since the rollout became active"


class Follower:
    """The part of one machine in rollouts."""

    def __init__(self, system: System, machine: identity.Machine, monitor: HealthMonitor) -> None:
        self._system = system
        self._machine = machine
        self._monitor = monitor
        self._clients = ReportClients(system, machine.role)
        self._report = MachineReport()
        self._interval = poll_interval(0)
        self._manifest: tuple[str, UpdateRound] | None = None  # with its digest
        self._preparation: tuple[str, Future[Impact]] | None = None  # with its attempt ID
        self._background = ThreadPoolExecutor(1)
        self._diagnoses = ThreadPoolExecutor(1)  # a preparation that hangs must not block its own diagnosis
        self._health: tuple[float, str] | None = None  # monotonic time of the last check, and its problems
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
        rollout = self._exchange(control_planes)
        if rollout is None:
            self._report = MachineReport()  # the last report would become outdated
            return self._interval
        previous = self._report
        progress.store(self._system, rollout)
        try:
            if rollout.is_reboot:
                report = self.act_on_reboot(rollout)
            else:
                report = self.act(rollout, self._fetch_manifest(rollout.manifest, control_planes), control_planes)
        except ContentError as error:
            report = MachineReport(reason=str(error))
        except (AgentError, OSError) as error:
            report = MachineReport(phase=Phase.REFUSED, reason=str(error))
        report = replace(report, attempt_id=rollout.attempt_id, health_problem=self._health_problem(rollout, report))
        self._report = MachineReport.parse(asdict(report))  # cuts long texts, which control planes would reject
        if (report.phase, report.reason) != (previous.phase, previous.reason):
            _log_report(rollout, report)
        if (report.phase, report.attempt_id) != (previous.phase, previous.attempt_id):
            return _NEWS_S
        return self._wait_for_activation() if report.phase == Phase.ACTIVATING else self._interval

    def act(self, rollout: Rollout, manifest: UpdateRound, control_planes: Sequence[Client]) -> MachineReport:
        """Begin an activation if this machine has an assignment and is ready for it. Return the machine's report.

        Raises:
            ContentError: A download has failed, and a later call tries again.
            AgentError: The machine refuses the update.
            OSError: The machine's disk fails.
        """
        last = activation.load(self._system)
        if last.is_running:  # the machine's files are being replaced
            return MachineReport(phase=Phase.ACTIVATING)
        if self._catch_up.problem:  # the machine installs the update without an assignment
            return MachineReport(phase=Phase.SKIPPED)
        local = replace(self._local_state(last), highest_generation=self._highest_number(manifest))
        report = assessment.assess(rollout, manifest, local)
        has_files = local.digest == manifest.machines[local.name].node_files
        if has_files and local.role in _WITHOUT_ETCD and rollout.is_started:
            _remember_followed(self._system, manifest)
        if report.phase == Phase.PREPARING:
            impact = self._prepare(rollout.attempt_id, manifest, control_planes)
            report = report if impact is None else assessment.prepared(manifest, local, impact)
        action = assessment.next_action(rollout, local.name, report.phase, progress.highest_sequence(self._system))
        if action is not None:
            activation.begin(self._system, assessment.plan_activation(action, rollout, manifest, local, report))
            return MachineReport(phase=Phase.ACTIVATING)
        if report.phase in (Phase.DONE, Phase.SKIPPED) and (self._preparation is None or self._preparation[1].done()):
            self._preparation = None
            prepare.discard(self._system)
        if report.phase == Phase.DONE:
            return replace(report, reason=self._system.text(paths.LOADER_WARNING) or "")
        return report

    def act_on_reboot(self, rollout: Rollout) -> MachineReport:
        """Like act(), for the rollout of `nodebake reboot`."""
        local = self._local_state(activation.load(self._system))
        report = assessment.assess_reboot(rollout, local)
        if assessment.next_action(rollout, local.name, report.phase, progress.highest_sequence(self._system)) is None:
            return report
        activation.begin(self._system, assessment.plan_reboot(rollout, local))
        return MachineReport(phase=Phase.ACTIVATING)

    def _exchange(self, control_planes: Sequence[Client]) -> Rollout | None:
        """Send the last report to all control planes, and return the newest rollout in their answers."""
        with ThreadPoolExecutor(len(control_planes)) as pool:
            answers = list(filter(None, pool.map(self._send_report, control_planes)))
        if not answers:
            return None
        self._interval, rollout = max(answers, key=lambda answer: answer[1].sequence if answer[1] else -1)
        return rollout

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

    def _local_state(self, last: Activation) -> LocalState:
        digest = generation_store.installed_digest(self._system)
        return LocalState(
            name=self._machine.node,
            role=self._machine.role,
            digest=digest,
            installed_at=self._system.path(paths.INSTALLED).stat().st_mtime if digest else 0,
            version=rollback.installed_version(self._system),
            components=versions.installed(self._system.path(paths.VERSIONS)),
            is_emulating=bool(version_check.emulated_version(self._system)),
            has_kubelet=self._system.path(paths.KUBELET_CERTIFICATE).exists(),
            last=last,
            os_version=os_trial.running_version(self._system),
        )

    def _highest_number(self, manifest: UpdateRound) -> int | None:
        """Return LocalState.highest_generation."""
        highest = generations.highest(self._system)
        if highest is None:
            return None
        if relation(highest.lineage, manifest.lineage) == Relation.FORK:
            return 0
        is_rolled_back = generations.running(self._system) != highest.generation
        return None if is_rolled_back and self._machine.role in _WITHOUT_ETCD else highest.generation.number

    def _control_planes(self) -> list[Client]:
        """Return clients for the control planes of the payload and of the update. Any of them may lead."""
        addresses = {server.host for server in api_servers.listed(self._system.path(paths.API_SERVERS).read_text())}
        if self._manifest:
            targets = self._manifest[1].machines.values()
            addresses |= {target.address for target in targets if target.role == "control-plane"}
        return self._clients.current(addresses)

    def _send_report(self, control_plane: Client) -> tuple[float, Rollout | None] | None:
        """Send the last report to a control plane. Return the poll interval and the rollout, or None."""
        fields = asdict(self._report)
        if (problems := self._monitor.problems) is not None:  # for `nodebake status --cluster`
            fields["problems"] = printable("; ".join(problems), MAX_PROBLEM_LENGTH)
        try:
            answer = control_plane.poll(f"/update/reports/{self._machine.node}", fields)
            if "diagnose" in answer:
                self._diagnoses.submit(send_diagnosis.send, control_plane, answer["diagnose"], self._machine.node)
            return answer["interval"], Rollout.parse(answer["rollout"]) if answer["rollout"] else None
        except (ContentError, ValueError, TypeError) as error:
            log.debug("cannot send this machine's update report to %s: %s", control_plane.address, error)
            return None

    def _fetch_manifest(self, digest: str, control_planes: Sequence[Client]) -> UpdateRound:
        if self._manifest is None or self._manifest[0] != digest:
            signed = prepare.download(control_planes, f"/update/manifest/{self._machine.node}", digest)
            self._manifest = digest, verify_manifest(self._system, signed)
        return self._manifest[1]

    def _end_preparation(self) -> None:
        """Wait for a preparation, and forget its result, because the machine has room for one prepared generation."""
        if self._preparation:
            wait([self._preparation[1]])
        self._preparation = None

    def _prepare(self, attempt_id: str, manifest: UpdateRound, control_planes: Sequence[Client]) -> Impact | None:
        """Prepare in the background, so that reports go on. Return None until prepare() has returned or raised."""
        if self._preparation is None or self._preparation[0] != attempt_id:
            started = self._background.submit(prepare.prepare, self._system, manifest, control_planes)
            self._preparation = attempt_id, started
        future = self._preparation[1]
        if wait([future], timeout=4).not_done:
            return None
        if error := future.exception():
            if isinstance(error, ContentError):
                self._preparation = None
            raise error.with_traceback(None)
        return future.result()


def _remember_followed(system: System, manifest: UpdateRound) -> None:
    stored = generations.of_cluster(system)
    head = Head(manifest.lineage)
    generations.remember_cluster(system, head.merge(stored) if stored else head)


def _log_report(rollout: Rollout, report: MachineReport) -> None:
    level = logging.WARNING if report.phase in (Phase.REFUSED, Phase.FAILED) else logging.INFO
    reason = f": {report.reason}" if report.reason else ""
    log.log(level, "%s: this machine %s%s", rollout.title, progress.describe_phase(rollout, report.phase), reason)
