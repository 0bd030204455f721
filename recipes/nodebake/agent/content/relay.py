"""Pass the state of a rollout to the machines, and their reports to the coordinator. All state is in memory.

Machines also report while there is no rollout. Their health is kept for `nodebake status --cluster`.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import lru_cache
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.rollout import MAX_PROBLEM_LENGTH, ROLLOUT, MachineReport, Phase, Rollout, poll_interval
from nodebake.protocol.updates.target import Position
from nodebake.protocol.updates.update_round import MachineEntry, UpdateRound

from ..host import generations
from ..host.crypto import decrypt
from ..host.log import printable
from ..host.system import System
from .diagnoses import Diagnoses
from .index import BUNDLES
from .node_users import NodeUsers
from .request import AccessLevel, Request, Route
from .store import RequestError, Store

log = logging.getLogger(__name__)

_FRESH_S = 20  # an older rollout state is withheld, because this control plane may be cut off from the others
_MISSED_REPORTS = 3  # a machine is offline after this many intervals without a report, plus _GRACE_S
_GRACE_S = 10
_MAX_REPORT_BYTES = 16384
_ACTIVE_POLL_S = 1.0  # the shortest interval during a rollout
_BATCH_POLL_S = 0.5  # the same for the current and the next batch


class _CurrentUpdate(NamedTuple):
    rollout: Rollout
    manifest: UpdateRound
    new_workers: frozenset[str]  # they cannot report before the control planes have activated the update


def _slowdown(report: MachineReport) -> int:
    """Return how many times less often a worker of a large cluster polls. Each report costs processor time."""
    return 2 if report.phase == Phase.DONE else 1


def read_node_files(store: Store, manifest: UpdateRound, machine: MachineEntry, workers_key: Path) -> bytes:
    """Return a machine's node files. A worker has no key, so its files are decrypted here."""
    with store.path(manifest.node_files.digest).open("rb") as file:
        file.seek(machine.offset)
        node_files = file.read(machine.size)
    if machine.role != "worker":
        return node_files
    for key in (workers_key, Path(paths.PREPARED_WORKERS_KEY)):
        with suppress(UpdateError):
            return decrypt(node_files, key)
    raise RequestError(
        HTTPStatus.INTERNAL_SERVER_ERROR,
        "this control plane has not prepared the update that brings the key of the worker's node files yet",
        "The machine retries automatically. If this lasts, the control plane's copy of the bundle is damaged",
    )


def requested_node_files(store: Store, request: Request, name: str, workers_key: Path, entries: Sequence[str]) -> bytes:
    """Return an authenticated machine's node files for a rollback: from the query's bundle, if an entry has it."""
    digest = request.query["bundle"]
    is_stored = any(entry in store.entries and store.entries[entry].top == digest for entry in entries)
    manifest = _parse_stored(store, digest) if is_stored else None
    if manifest and name in manifest.machines:
        with suppress(RequestError):  # damaged files count as missing, or the rollback would wait for them
            return read_node_files(store, manifest, manifest.machines[name], workers_key)
    raise RequestError(HTTPStatus.NOT_FOUND, f"this control plane does not have the earlier node files of {name}")


@lru_cache(maxsize=1)  # each of 5,000 workers asks for the same manifest
def _parse_stored(store: Store, digest: str) -> UpdateRound:
    return update_round.parse(b"".join(store.read(digest)))


@lru_cache(maxsize=1)
def _records(_second: int) -> dict[str, object]:
    """Return the number of the cluster's generation, and the target. They are read once in a second."""
    record = generations.record(System())
    number = record.newest.generation.number if record.newest else 0
    return {"generation": number, "target": asdict(record.target) if record.target else None}


class Relay:
    """The routes between the coordinator of a rollout and the machines.

    Args:
        store: Holds the update bundle.
        workers_key: File with the key that decrypts the workers' node files.
        nodes: The nodes that may report. The more there are, the less often workers poll.
    """

    def __init__(self, store: Store, workers_key: Path, nodes: NodeUsers) -> None:
        self._store = store
        self._workers_key = workers_key
        self._nodes = nodes
        self._machine_count = len(nodes)
        self._worker_interval = poll_interval(self._machine_count)
        self._current: _CurrentUpdate | None = None
        self._first_received = -float(_FRESH_S)  # monotonic time at which the current rollout first arrived
        self._last_received = -float(_FRESH_S)
        self._reports: dict[str, tuple[float, MachineReport]] = {}  # machine -> (monotonic time, its last report)
        self._health: dict[str, tuple[float, str]] = {}  # machine -> (monotonic time, its problems or "")
        self._positions: dict[str, tuple[Position, str]] = {}  # machine -> (its last position, the reason)
        self._diagnoses = Diagnoses()
        self.routes = [
            Route("GET /health", AccessLevel.CONTROL_PLANE, self._get_health),
            Route("GET /positions", AccessLevel.CONTROL_PLANE, self._get_positions),
            Route("PUT /update/rollout", AccessLevel.CONTROL_PLANE, self._put_rollout),
            Route("GET /update/reports", AccessLevel.CONTROL_PLANE, self._get_reports),
            Route(r"POST /update/reports/([\w.-]+)", AccessLevel.ANYBODY, self._post_report),
            Route(r"GET /update/manifest/([\w.-]+)", AccessLevel.ANYBODY, self._get_manifest),
            Route(r"GET /update/files/([\w.-]+)", AccessLevel.ANYBODY, self._get_files),
            *self._diagnoses.routes,
        ]

    def _get_health(self, request: Request) -> None:
        """Send name -> problems for each machine that has reported recently."""
        longest_interval = poll_interval(self._machine_count * _slowdown(MachineReport(phase=Phase.DONE)))
        oldest = time.monotonic() - _MISSED_REPORTS * longest_interval - _GRACE_S
        health = self._health.copy()  # other threads add machines
        request.answer_json({name: problems for name, (received, problems) in health.items() if received > oldest})

    def _get_positions(self, request: Request) -> None:
        request.answer_json(self._positions.copy())

    def _put_rollout(self, request: Request) -> None:
        rollout = ROLLOUT.parse(request.content())
        now = time.monotonic()
        if self._current and self._current.rollout.manifest == rollout.manifest:
            self._current = self._current._replace(rollout=rollout)
        else:
            log.debug("received the rollout of a new update bundle, with the signed manifest %s", rollout.manifest)
            parsed = update_round.parse(b"".join(self._store.read(rollout.manifest)))
            workers = (name for name, machine in parsed.machines.items() if machine.role == "worker")
            new_workers = frozenset(name for name in workers if f"system:node:{name}" not in self._nodes)
            self._current = _CurrentUpdate(rollout, parsed, new_workers)
            # New workers do not restart this service.
            self._machine_count = max(self._machine_count, len(self._current.manifest.machines))
            self._worker_interval = poll_interval(self._machine_count)
            self._first_received = now
            self._reports = {}
        self._last_received = now
        request.answer()

    def _get_reports(self, request: Request) -> None:
        """Send a report for every machine of the update."""
        current = self._current
        if current is None:
            raise RequestError(
                HTTPStatus.SERVICE_UNAVAILABLE,
                "cannot list the machines' progress: this control plane has not received the state of a rollout yet",
                "Try again in a few seconds",
            )
        reports = {}
        for name, machine in current.manifest.machines.items():
            reports[name] = vars(self._effective_report(name, machine, current))
        request.answer_json(reports)

    def _effective_report(self, name: str, machine: MachineEntry, current: _CurrentUpdate) -> MachineReport:
        """Return the last report of a machine, or a substitute if that report is old, missing or of another attempt."""
        rollout = current.rollout
        received, report = self._reports.get(name, (self._first_received, MachineReport()))
        interval = self._poll_interval(machine)
        if machine.role == "worker":
            interval = poll_interval(self._machine_count * _slowdown(report))
        overdue_s = time.monotonic() - received - _MISSED_REPORTS * interval - _GRACE_S
        # A machine that has not learned of the rollout yet still polls as rarely as a worker.
        tolerance_s = 0 if name in self._reports else self._worker_interval
        is_awaited = name in self._reports or name not in current.new_workers
        if overdue_s > tolerance_s or not is_awaited:
            return MachineReport(phase=Phase.LOST if overdue_s > rollout.longest_silence else Phase.OFFLINE)
        return report if report.attempt_id == rollout.attempt_id else MachineReport()

    def _post_report(self, request: Request, name: str) -> None:
        """Store a machine's report. Answer with the rollout, which has at most one assignment."""
        fields = json.loads(request.content(_MAX_REPORT_BYTES))
        report = MachineReport.parse(fields)
        is_authentic = request.peer.speaks_for(name)
        if is_authentic and "problems" in fields:
            self._health[name] = time.monotonic(), printable(fields["problems"], MAX_PROBLEM_LENGTH)
        if is_authentic:
            position, reason = fields["position"]
            self._positions[name] = Position(position), printable(reason, MAX_PROBLEM_LENGTH)
        rollout = None
        machine = self._authenticate(request, name)
        if self._current and machine:
            self._reports[name] = time.monotonic(), report
            if time.monotonic() - self._last_received < _FRESH_S:
                rollout = self._current.rollout.for_machine(name).document()
        answer: dict[str, object] = {"interval": self._next_poll(name, machine, report), "rollout": rollout}
        if is_authentic:
            answer |= _records(int(time.monotonic()))
        if is_authentic and (run_id := self._diagnoses.take_request(name)):
            answer["diagnose"] = run_id
        request.answer_json(answer)

    def _get_manifest(self, request: Request, name: str) -> None:
        if self._current is None or self._authenticate(request, name) is None:
            raise RequestError(
                HTTPStatus.FORBIDDEN,
                f"cannot send the signed manifest: this control plane has no update for {name}, or the request does"
                " not come from that machine",
            )
        request.answer_blob(self._store, self._current.rollout.manifest)

    def _get_files(self, request: Request, name: str) -> None:
        machine = self._authenticate(request, name)
        if self._current is None or machine is None:
            raise RequestError(
                HTTPStatus.FORBIDDEN,
                f"cannot send the certificates and settings (node files) of {name}:"
                f" only {name} may read them, and only during an update",
            )
        if "bundle" in request.query:
            node_files = requested_node_files(self._store, request, name, self._workers_key, BUNDLES)
        else:
            node_files = read_node_files(self._store, self._current.manifest, machine, self._workers_key)
        request.answer(HTTPStatus.OK, node_files)

    def _next_poll(self, name: str, machine: MachineEntry | None, report: MachineReport) -> float:
        """Return the seconds until a machine's next report. The machines that a rollout waits for report sooner."""
        longest = self._poll_interval(machine)
        if self._current is None or machine is None or not self._current.rollout.is_active:
            return longest
        rollout = self._current.rollout
        if machine.role != "worker":
            return _BATCH_POLL_S if name in rollout.assignments else _ACTIVE_POLL_S
        # A machine reports the end of its activation at once, so it need not poll more often until then.
        if report.phase not in (Phase.ACTIVATING, Phase.DONE) and name in rollout.assignments:
            return min(longest, poll_interval(len(rollout.assignments), at_least=_BATCH_POLL_S))
        if report.phase != Phase.ACTIVATING and name in rollout.upcoming:
            return min(longest, poll_interval(len(rollout.assignments) + len(rollout.upcoming), at_least=_BATCH_POLL_S))
        return poll_interval(self._machine_count * _slowdown(report), at_least=_ACTIVE_POLL_S)

    def _poll_interval(self, machine: MachineEntry | None) -> float:
        """Return the time between two reports while no rollout is active, in seconds.

        Safety checks need recent reports of all machines but workers."""
        return self._worker_interval if machine is None or machine.role == "worker" else poll_interval(0)

    def _authenticate(self, request: Request, name: str) -> MachineEntry | None:
        """Return a machine's part of the update, if the request proves that it comes from this machine."""
        machine = self._current.manifest.machines.get(name) if self._current else None
        if machine is None:
            return None
        user = f"system:node:{name}" if machine.role == "worker" else f"server:{name}"
        return machine if request.peer.user == user else None
