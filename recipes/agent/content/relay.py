"""Pass the state of a rollout to the machines, and their reports to the coordinator. All state is in memory."""

from __future__ import annotations

import hashlib
import json
import time
from dataclasses import asdict, replace
from http import HTTPStatus
from pathlib import Path

from ..host.crypto import decrypt
from ..protocol import manifest
from ..protocol.errors import UpdateError
from ..protocol.manifest import Manifest, Target
from ..protocol.rollout import MachineReport, Rollout, poll_interval
from .request import AccessLevel, Request, Route
from .store import RequestError, Store

_FRESH_S = 20  # an older rollout state is withheld, because this control plane may be cut off from the others


class Relay:
    """The relay.

    key: the file with the key to the workers' node files
    machines: how many machines poll
    """

    def __init__(self, store: Store, key: Path, machines: int) -> None:
        self._store = store
        self._key = key
        self._interval = poll_interval(machines)
        self._current: tuple[Rollout, Manifest] | None = None
        self._since = self._refreshed = -float(_FRESH_S)  # monotonic: since when, and when last, the rollout has come
        self._reports: dict[str, tuple[float, MachineReport]] = {}
        self.routes = [
            Route("PUT /update/rollout", AccessLevel.CONTROL_PLANE, self._put_rollout),
            Route("GET /update/reports", AccessLevel.CONTROL_PLANE, self._get_reports),
            Route(r"POST /update/reports/([\w.-]+)", AccessLevel.ANYBODY, self._exchange),
            Route(r"GET /update/manifest/([\w.-]+)", AccessLevel.ANYBODY, self._get_manifest),
            Route(r"GET /update/files/([\w.-]+)", AccessLevel.ANYBODY, self._get_files),
        ]

    def _put_rollout(self, request: Request) -> None:
        rollout = Rollout.parse(json.loads(request.content()))
        now = time.monotonic()
        if self._current and self._current[0].manifest == rollout.manifest:
            self._current = rollout, self._current[1]
        else:
            self._current = rollout, manifest.parse(self._store.path(rollout.manifest).read_bytes())
            self._since = now
            self._reports = {}
        self._refreshed = now
        request.answer()

    def _get_reports(self, request: Request) -> None:
        """Send a report for every machine of the update. Reports that are old or missing are replaced."""
        if self._current is None:
            raise RequestError(
                HTTPStatus.SERVICE_UNAVAILABLE, "this control plane has not received the state of a rollout yet"
            )
        (rollout, update) = self._current
        now = time.monotonic()
        reports = {}
        for name, target in update.machines.items():
            received, report = self._reports.get(name, (self._since, MachineReport()))
            silence = now - received - 3 * self._interval_of(target) - 10
            if silence > (0 if name in self._reports else self._interval):
                report = MachineReport(phase="lost" if silence > rollout.timeout else "offline")
            elif report.attempt_id != rollout.attempt_id:
                report = MachineReport()
            reports[name] = asdict(report)
        request.answer_json(reports)

    def _exchange(self, request: Request, name: str) -> None:
        report = MachineReport.parse(json.loads(request.content(8192)))
        rollout = None
        target = self._target(request, name)
        if self._current and target:
            report = replace(report, is_irreversible=report.is_irreversible and target.role != "worker")
            self._reports[name] = time.monotonic(), report
            if time.monotonic() - self._refreshed < _FRESH_S:
                assignments = self._current[0].assignments
                own_assignment = {name: assignments[name]} if name in assignments else {}
                rollout = asdict(replace(self._current[0], assignments=own_assignment))
        request.answer_json({"interval": self._interval_of(target), "rollout": rollout})

    def _get_manifest(self, request: Request, name: str) -> None:
        if self._current is None or self._target(request, name) is None:
            raise RequestError(HTTPStatus.FORBIDDEN, f"this control plane has no update for {name}")
        request.answer_file(self._store.path(self._current[0].manifest))

    def _get_files(self, request: Request, name: str) -> None:
        """Send a machine's node tarball. A worker has no key, so its tarball is decrypted here."""
        if self._current is None or (target := self._target(request, name)) is None:
            raise RequestError(HTTPStatus.FORBIDDEN, f"only {name} may read its files")
        with self._store.path(self._current[1].tarballs_blob).open("rb") as file:
            file.seek(target.offset)
            encrypted = file.read(target.size)
        try:
            request.answer(200, decrypt(encrypted, self._key) if target.role == "worker" else encrypted)
        except UpdateError as error:
            raise RequestError(HTTPStatus.INTERNAL_SERVER_ERROR, str(error)) from error

    def _interval_of(self, target: Target | None) -> float:
        """Only workers report less often in a large cluster. The gates need recent reports of all other machines."""
        return self._interval if target is None or target.role == "worker" else poll_interval(0)

    def _target(self, request: Request, name: str) -> Target | None:
        """Return a machine's part of the update, if the request proves that it comes from this machine."""
        target = self._current[1].machines.get(name) if self._current else None
        if target is None or target.role == "worker":
            return target if request.peer.user == f"system:node:{name}" else None
        token = request.header("Authorization").removeprefix("Bearer ")
        return target if hashlib.sha256(token.encode()).hexdigest() == target.token_digest else None
