"""Poll the control planes for the rollout, carry out this machine's assignment, and report: nodebake follow-updates"""

from __future__ import annotations

import hashlib
import json
import logging
import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import asdict, replace
from functools import cached_property
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, NoReturn

from ..content.client import Client, ContentError, client_context, local_client
from ..host import generations, identity
from ..host.crypto import verify_manifest
from ..host.files import write_atomic
from ..host.system import System
from ..kube import api_servers
from ..kube.backoff import RetryLoop
from ..kube.client import ApiError
from ..protocol import paths, versions
from ..protocol.errors import UpdateError
from ..protocol.manifest import Manifest, report_token, title
from ..protocol.rollout import MachineReport, Phase, Rollout, poll_interval
from ..protocol.types import Json
from ..status import health
from . import activation, prepare
from .activation import Activation
from .progress import PHASE_DESCRIPTIONS

if TYPE_CHECKING:
    from .coordinator import Coordinator

log = logging.getLogger(__name__)

_MAX_RETRY_S = 3


def main() -> None:
    """Follow rollouts. A control plane also coordinates them. If either thread ends, systemd starts both again."""
    machine = identity.identity(System())
    Path(paths.UPDATE_FOLDER).mkdir(mode=0o700, exist_ok=True)
    loops = {"check for cluster updates": Follower(machine).reconcile}
    if machine.role == "control-plane":
        loops["coordinate cluster updates"] = _LazyCoordinator(machine.node).reconcile
    threads = [Thread(target=_repeat, args=loop, daemon=True) for loop in loops.items()]
    for thread in threads:
        thread.start()
    while all(thread.is_alive() for thread in threads):
        time.sleep(10)


def _repeat(action: str, reconcile: Callable[[], float]) -> NoReturn:
    """Call a function forever. The function returns the seconds until its next call."""
    retries = RetryLoop(action, maximum=_MAX_RETRY_S)
    while True:
        try:
            delay = reconcile() * random.uniform(0.8, 1)  # noqa: S311 - machines must not poll at the same time
            retries.succeeded()
        except (OSError, ApiError, UpdateError) as error:
            delay = retries.failed(error)
        time.sleep(delay)


class _LazyCoordinator:
    """Runs the coordinator once the cluster has had an update. Until then, it needs no memory and no API requests."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_needed = False

    @cached_property
    def _coordinator(self) -> Coordinator:
        from .coordinator import Coordinator

        return Coordinator(self._name, local_client(30))

    def reconcile(self) -> float:
        self._is_needed = self._is_needed or "update/offered" in local_client(30).call("GET", "/entries")
        return 2 if self._is_needed and self._coordinator.reconcile() else 5


class Follower:
    """The part of one machine in rollouts."""

    def __init__(self, machine: identity.Machine) -> None:
        self._machine = machine
        self._report = MachineReport()
        self._interval = poll_interval(0)
        self._manifest: tuple[str, Manifest] | None = None  # with its digest
        self._preparation: tuple[str, Future[None]] | None = None  # with its attempt ID
        self._background = ThreadPoolExecutor(1)

    def reconcile(self) -> float:
        """Send the last report, act on the newest rollout, and return the seconds until the next call."""
        last = activation.load()
        if last.is_running:  # activation.begin() may have been interrupted
            activation.start_unit(last)
        if self._machine.role == "worker" and not Path(paths.KUBELET_CERTIFICATE).exists():
            return self._interval
        control_planes = self._control_planes()
        with ThreadPoolExecutor(len(control_planes)) as pool:
            answers = list(filter(None, pool.map(self._send_report, control_planes)))
        self._interval = max((answer["interval"] for answer in answers), default=self._interval)
        rollouts = [Rollout.parse(answer["rollout"]) for answer in answers if answer["rollout"]]
        if not rollouts:
            self._report = MachineReport()  # the last report would become outdated
            return self._interval
        rollout = max(rollouts, key=lambda rollout: rollout.sequence)
        previous = self._report
        write_atomic(Path(paths.LAST_ROLLOUT), json.dumps(asdict(rollout)))
        try:
            report = self.act(rollout, self._fetch_manifest(rollout.manifest, control_planes), control_planes)
        except ContentError as error:
            report = MachineReport(reason=str(error))
        except (UpdateError, OSError) as error:
            report = MachineReport(phase="refused", reason=str(error))
        is_health_needed = self._machine.role != "worker" and not (
            rollout.is_finished or rollout.halt_reason or report.phase == "activating"
        )
        health_problem = "; ".join(health.find_problems(System())) if is_health_needed else ""
        report = replace(report, attempt_id=rollout.attempt_id, health_problem=health_problem)
        self._report = MachineReport.parse(asdict(report))  # cuts long texts, which control planes would reject
        if (report.phase, report.reason) != (previous.phase, previous.reason):
            _log_report(rollout, report)
        return 0.5 if report.phase != previous.phase else self._interval

    def act(self, rollout: Rollout, manifest: Manifest, control_planes: Sequence[Client]) -> MachineReport:
        """Begin an activation if this machine has an assignment and is ready for it. Return the machine's report.

        Raises:
            ContentError: A download has failed, and a later call tries again.
            UpdateError: The machine refuses the update.
            OSError: The machine's disk fails.
        """
        last = activation.load()
        if last.is_running:
            return MachineReport(phase="activating")
        report = self._assess(rollout, manifest, last, control_planes)
        assignment = rollout.assignments.get(self._machine.node)
        may_activate = report.phase == "ready" and assignment in ("activate", "finalize")
        planned = replace(last, attempt_id=rollout.attempt_id, timeout=rollout.timeout)
        if report.phase == "emulating" and assignment == "finalize":
            activation.begin(replace(planned, action="finalize"))
        elif report.phase == "stale" and assignment == "renew":
            activation.begin(replace(planned, action="renew", renewed_keys=manifest.keys.number))
        elif may_activate and rollout.mode == "rollback":
            activation.begin(replace(planned, action="rollback"))
        elif may_activate:
            planned = replace(
                planned,
                action="update",
                target_node_files_digest=manifest.machines[self._machine.node].node_files,
                target_versions=manifest.versions,
                previous_versions=versions.installed(),
                previous_release=activation.installed_release(),
            )
            activation.begin(planned)
        else:
            if report.phase in ("done", "skipped") and (self._preparation is None or self._preparation[1].done()):
                self._preparation = None
                prepare.discard()
            return report
        return MachineReport(phase="activating")

    def _control_planes(self) -> list[Client]:
        """Return clients for the control planes of the payload and of the update. Any of them may lead."""
        addresses = {server.host for server in api_servers.listed(Path(paths.API_SERVERS).read_text())}
        if self._manifest:
            targets = self._manifest[1].machines.values()
            addresses |= {target.address for target in targets if target.role == "control-plane"}
        if self._machine.role == "worker":
            context = client_context(Path(paths.KUBELET_CERTIFICATE))
            token = ""
        else:
            context = client_context()
            token = report_token(Path(paths.UPDATE_KEY).read_bytes())
        return [Client(address, context, 10, token) for address in sorted(addresses)]

    def _send_report(self, control_plane: Client) -> Json | None:
        """Send the last report to a control plane. Return the answer, which contains the rollout, or None."""
        try:
            return dict(control_plane.call("POST", f"/update/reports/{self._machine.node}", asdict(self._report)))
        except (ContentError, ValueError, TypeError) as error:
            log.debug("cannot send this machine's update report to %s: %s", control_plane.address, error)
            return None

    def _fetch_manifest(self, digest: str, control_planes: Sequence[Client]) -> Manifest:
        if self._manifest is None or self._manifest[0] != digest:
            signed = prepare.download(control_planes, f"/update/manifest/{self._machine.node}")
            if hashlib.sha256(signed).hexdigest() != digest:
                raise ContentError(
                    "cannot download the update's manifest: a control plane has sent the manifest of another update",
                    "This machine tries again by itself",
                )
            self._manifest = digest, verify_manifest(signed)
        return self._manifest[1]

    def _assess(
        self, rollout: Rollout, manifest: Manifest, last: Activation, control_planes: Sequence[Client]
    ) -> MachineReport:
        """Derive the machine's phase from what is installed, and from its last activation."""
        role = self._machine.role
        release = activation.installed_release()
        digest = activation.installed_digest()
        installed = versions.installed()
        if last.phase == "failed" and last.attempt_id == rollout.attempt_id:
            return MachineReport(phase="failed", reason=last.reason)
        if not digest:
            raise UpdateError(
                "cannot update the machine: an earlier installation has not finished",
                f"To see why, run on {self._machine.node}: sudo nodebake status",
            )
        is_updated = digest == manifest.machines[self._machine.node].node_files
        has_new_payload = is_updated and last.target_node_files_digest == digest and release != last.previous_release
        is_emulating = bool(activation.emulated_version())
        is_irreversible = has_new_payload and versions.is_irreversible(
            role, last.previous_versions, installed, is_emulating=is_emulating
        )
        if rollout.mode == "rollback":
            if is_irreversible:
                raise UpdateError(
                    "cannot roll back the machine: its new minor version of Kubernetes or etcd has already stored data",
                    f"To return to the backup from before the update, follow {paths.RUNBOOK}/update-the-cluster.md",
                )
            if not has_new_payload:
                return MachineReport(phase="done")
            return MachineReport(
                phase="ready", needs_drain=versions.needs_drain(role, installed, last.previous_versions)
            )
        if is_updated:
            if rollout.mode == "forward":
                generations.remember(System(), manifest.generation)
            if is_emulating:
                return MachineReport(phase="emulating", is_irreversible=is_irreversible)
            is_renewed = (last.action, last.phase, last.renewed_keys) == ("renew", "done", manifest.keys.number)
            is_stale = manifest.keys.needs_renewal and Path(paths.KUBELET_CERTIFICATE).exists() and not is_renewed
            return MachineReport(phase="stale" if is_stale else "done", is_irreversible=is_irreversible)
        is_reverted = last.phase == "failed" and last.initial_node_files_digest == digest
        is_from_last_round = last.target_node_files_digest == digest
        if Path(paths.INSTALLED).stat().st_mtime > rollout.started and not (is_reverted or is_from_last_round):
            return MachineReport(phase="skipped")
        phase: Phase = "ready" if self._is_prepared(rollout.attempt_id, manifest, control_planes) else "preparing"
        return MachineReport(phase=phase, needs_drain=versions.needs_drain(role, installed, manifest.versions))

    def _is_prepared(self, attempt_id: str, manifest: Manifest, control_planes: Sequence[Client]) -> bool:
        """Prepare in the background, so that reports go on. The errors of prepare() are raised here."""
        if self._preparation is None or self._preparation[0] != attempt_id:
            self._preparation = attempt_id, self._background.submit(prepare.prepare, manifest, control_planes)
        future = self._preparation[1]
        if wait([future], timeout=4).not_done:
            return False
        if error := future.exception():
            if isinstance(error, ContentError):
                self._preparation = None
            raise error.with_traceback(None)
        return True


def _log_report(rollout: Rollout, report: MachineReport) -> None:
    level = logging.WARNING if report.phase in ("refused", "failed") else logging.INFO
    reason = f": {report.reason}" if report.reason else ""
    log.log(level, "%s: this machine %s%s", title(rollout.generation), PHASE_DESCRIPTIONS[report.phase], reason)
