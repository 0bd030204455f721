"""Give control planes access to the whole store: for replication, and for the commands of `nodebake`."""

from __future__ import annotations

import json
from http import HTTPStatus

from .replication import Replication
from .request import AccessLevel, Request, Route
from .store import VOLUME, Store


class StoreApi:
    """The routes for blobs, entries and the store's size."""

    def __init__(self, store: Store, replication: Replication) -> None:
        self._store = store
        self._replication = replication
        self.routes = [
            Route(r"GET /blobs/(\w+)", AccessLevel.CONTROL_PLANE, self._get_blob),
            Route(r"PUT /blobs/(\w+)", AccessLevel.CONTROL_PLANE, self._put_blob),
            Route("GET /entries", AccessLevel.CONTROL_PLANE, self._get_entries),
            Route("POST /entries", AccessLevel.CONTROL_PLANE, self._pull_entries),
            Route(r"PUT /entries/([\w./:-]+)", AccessLevel.CONTROL_PLANE, self._put_entry),
            Route("POST /room", AccessLevel.ADMINISTRATOR, self._check_room),  # as for uploads of images
            Route("GET /usage", AccessLevel.CONTROL_PLANE, self._get_usage),
        ]

    def _get_blob(self, request: Request, digest: str) -> None:
        request.answer_blob(self._store, digest)

    def _put_blob(self, request: Request, digest: str) -> None:
        self._store.add(digest, request.body)
        request.answer(HTTPStatus.CREATED)

    def _get_entries(self, request: Request) -> None:
        request.answer_json(self._store.entries)

    def _pull_entries(self, request: Request) -> None:
        """Copy new entries from the other control planes, and then send all entries."""
        self._replication.pull(is_requested=True)
        self._get_entries(request)

    def _put_entry(self, request: Request, name: str) -> None:
        digests = json.loads(request.content())
        self._store.put(name, digests[0] if digests else "", digests)  # an empty list removes the entry
        if "spread" in request.query:
            self._replication.replicate(name)
        request.answer(HTTPStatus.CREATED)

    def _check_room(self, request: Request) -> None:
        self._store.check_room(json.loads(request.content()), is_image="image" in request.query)
        request.answer()

    def _get_usage(self, request: Request) -> None:
        incomplete = self._store.incomplete_entries()
        if "update/started" in self._store.entries:  # this entry has all payloads that the cluster needs now
            incomplete = [name for name in incomplete if not name.startswith(VOLUME)]
        usage = {
            "used": self._store.used(),
            "limit": self._store.limit,
            "problems": self._replication.problems,
            "incomplete": incomplete,
            "lost_blobs": self._store.lost_blobs(),
            "has_lost_entries": self._store.index.has_lost_entries,
        }
        request.answer_json(usage)
