"""Pass the machines' diagnostic archives to `nodebake diagnose --cluster`. They stay in memory, unopened."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from http import HTTPStatus

from .request import AccessLevel, Request, Route
from .store import RequestError

_MAX_ARCHIVE_BYTES = 8 << 20


@dataclass
class _AwaitedArchive:
    run_id: str
    content: bytearray = field(default_factory=bytearray)
    is_requested: bool = False
    is_complete: bool = False


class Diagnoses:
    """The archives that the latest run of the command waits for."""

    def __init__(self) -> None:
        self._archives: dict[str, _AwaitedArchive] = {}
        self.routes = [
            Route(r"PUT /diagnoses/(\w+)", AccessLevel.CONTROL_PLANE, self._begin),
            Route(r"POST /diagnoses/(\w+)/([\w.-]+)", AccessLevel.ANYBODY, self._append),
            Route(r"GET /diagnoses/(\w+)/([\w.-]+)", AccessLevel.CONTROL_PLANE, self._take),
        ]

    def take_request(self, name: str) -> str | None:
        """Return the ID of the run that waits for a machine's archive, but only once."""
        archive = self._archives.get(name)
        if archive is None or archive.is_requested:
            return None
        archive.is_requested = True
        return archive.run_id

    def _begin(self, request: Request, run_id: str) -> None:
        self._archives = {name: _AwaitedArchive(run_id) for name in json.loads(request.content())}
        request.answer()

    def _append(self, request: Request, run_id: str, name: str) -> None:
        """Store the next part of an archive. An empty part is the last."""
        if not request.peer.speaks_for(name):
            raise RequestError(HTTPStatus.FORBIDDEN, f"cannot accept the archive: only {name} may send it")
        archive = self._find(run_id, name)
        part = request.content(_MAX_ARCHIVE_BYTES - len(archive.content))
        archive.content += part
        archive.is_complete = not part
        request.answer()

    def _take(self, request: Request, run_id: str, name: str) -> None:
        """Send a complete archive and forget it, or send an empty answer."""
        is_complete = self._find(run_id, name).is_complete
        request.answer(HTTPStatus.OK, bytes(self._archives.pop(name).content) if is_complete else b"")

    def _find(self, run_id: str, name: str) -> _AwaitedArchive:
        archive = self._archives.get(name)
        if archive is None or archive.run_id != run_id:
            raise RequestError(HTTPStatus.NOT_FOUND, "the control plane no longer waits for this archive")
        return archive
