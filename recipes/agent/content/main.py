"""Run the content service: nodebake serve --certificate=FILE --key=FILE --workers-key=FILE"""

from __future__ import annotations

import json
import os
import shutil
import ssl
import threading
import time
from pathlib import Path
from typing import NoReturn

from ..kube import api_servers
from ..protocol import paths
from ..protocol.paths import KUBERNETES_CA as CLIENTS
from .client import AUTHORITY, Client, trust
from .registry import Registry
from .relay import Relay
from .replication import Replication
from .server import Rank, Request, Route, Server, Slots
from .store import FOLDER, IMAGE, Rejected, Store

_USERS = Path("/etc/nodebake/content-users.json")
_PAUSE_S = 15


def main(address: str, certificate: Path, key: Path, workers_key: Path) -> NoReturn:
    users = json.loads(_USERS.read_text())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.num_tickets = 0
    context.load_cert_chain(certificate, key)
    for authority in (AUTHORITY, CLIENTS):
        context.load_verify_locations(authority)
    others = [
        plane
        for plane in api_servers.listed(Path(paths.API_SERVERS).read_text())
        if plane.name != os.environ["NODE_NAME"]
    ]
    peers = [Client(plane.host, trust(certificate, key), 600) for plane in others]
    store = Store(Path(FOLDER), _limit(Path(FOLDER)))
    replication = Replication(store, peers)
    relay = Relay(store, workers_key, len(users["nodes"]))
    routes = [*relay.routes, *_Blobs(store, replication).routes, *Registry(store, replication).routes]
    server = Server(address, context, routes, users["admins"], users["nodes"])
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(f"serving {FOLDER}", flush=True)
    while True:
        replication.fetch()
        time.sleep(_PAUSE_S)
        store.collect()


def _limit(folder: Path) -> int:
    """Return the bytes that the store may use: most of a disk of its own, otherwise a quarter."""
    folder.mkdir(exist_ok=True)
    is_separate = folder.stat().st_dev != folder.parent.stat().st_dev
    return int(shutil.disk_usage(folder).total * (0.9 if is_separate else 0.25))


class _Blobs:
    """Payloads for everybody, and the whole store for control planes."""

    def __init__(self, store: Store, replication: Replication) -> None:
        self._store = store
        self._replication = replication
        self._transfers = Slots(64, 2)
        self.routes = [
            Route("GET /healthz", Rank.ANYBODY, Request.answer),
            Route(r"GET /payloads/(\w+)", Rank.ANYBODY, self._get_payload),
            Route(r"(?:GET|PUT) /blobs/(\w+)", Rank.CONTROL_PLANE, self._blob),
            Route("(?:GET|POST) /entries", Rank.CONTROL_PLANE, self._entries),
            Route(r"PUT /entries/([\w./-]+)", Rank.CONTROL_PLANE, self._put_entry),
            Route("GET /usage", Rank.CONTROL_PLANE, self._usage),
        ]

    def _get_payload(self, request: Request, digest: str) -> None:
        """Send a payload, or a part of an update file. Both contain no readable secret, and clients verify them."""
        entries = self._store.entries
        address = request.client_address[0]
        if not any(digest in entry.blobs for name, entry in entries.items() if not name.startswith(IMAGE)):
            raise Rejected(404, "this control plane does not have the payload")
        if not self._transfers.take(address):
            raise Rejected(429, "too many transfers at a time")
        try:
            request.answer_file(self._store.path(digest))
        finally:
            self._transfers.release(address)

    def _blob(self, request: Request, digest: str) -> None:
        if request.command == "GET":
            request.answer_file(self._store.path(digest))
        else:
            self._store.add(digest, request.body)
            request.answer(201)

    def _entries(self, request: Request) -> None:
        if request.command == "POST":
            self._replication.fetch()
        request.answer_json(self._store.entries)

    def _put_entry(self, request: Request, name: str) -> None:
        digests = json.loads(request.content())
        self._store.put(name, digests[0], digests)
        if "spread" in request.query:
            self._replication.spread(name)
        request.answer(201)

    def _usage(self, request: Request) -> None:
        request.answer_json(
            {"used": self._store.used(), "limit": self._store.limit, "problems": self._replication.problems}
        )
