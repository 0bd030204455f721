"""Run the content service: `nodebake serve`."""

from __future__ import annotations

import logging
import os
import shutil
import threading
import time
from functools import partial
from pathlib import Path
from typing import NoReturn

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import CONTENT_PORT

from ..host.connections import Limits
from ..host.system import System
from ..kube import api_servers
from . import administrators, tunnels
from .baked_images import BakedImages
from .bundles import send_bundles_of_server, send_generation, send_key_round, send_logins, send_refusal
from .client import Client, client_context
from .membership import Membership
from .new_workers import NewWorkers
from .node_users import NodeUsers
from .payloads import PayloadDownloads
from .public_images import PublicImages
from .registry import Registry
from .relay import Relay
from .replication import Replication
from .request import AccessLevel, Request, Route
from .server import ContentServer, tls_context
from .store import Store
from .store_api import StoreApi

log = logging.getLogger(__name__)

_REPLICATION_INTERVAL_S = 15
_SCRUB_INTERVAL_S = 24 * 3600
_PEER_TIMEOUT_S = 600


def main(
    address: str, certificate: Path, key: Path, workers_key: Path, api_certificate: Path, api_key: Path
) -> NoReturn:
    """Serve the store, and keep it in step with the other control planes.

    Args:
        address: IP address to listen on.
        certificate: File with the service's certificate, which it uses both as a server and as a client.
        key: File with the private key of the certificate.
        workers_key: File with the key that decrypts the workers' node files in an update bundle.
        api_certificate: File with the service's client certificate for the API server.
        api_key: File with the private key of that certificate.
    """
    nodes = NodeUsers(Path(paths.CONTENT_USERS))
    folder = Path(paths.CONTENT_STORE)
    store = Store(folder, _size_limit(folder))
    replication = Replication(store, _other_control_planes(certificate, key))
    membership = Membership(store, nodes)
    baked = BakedImages(nodes, membership)
    new_workers = NewWorkers(store, workers_key, client_context(authority=paths.KUBERNETES_CA), nodes)
    routes = [
        Route("GET /healthz", AccessLevel.ANYBODY, Request.answer),
        Route("GET /update/generation", AccessLevel.ANYBODY, send_generation),
        Route("GET /update/key-round", AccessLevel.CONTROL_PLANE, send_key_round),
        Route(r"GET /refusal/([\w.-]+)/(\w{6})", AccessLevel.ANYBODY, send_refusal),
        Route(r"GET /logins/(\w+)", AccessLevel.ANYBODY, send_logins),
        Route("GET /update/bundles", AccessLevel.ANYBODY, partial(send_bundles_of_server, membership)),
        tunnels.route(System()),
        *Relay(store, workers_key, nodes).routes,
        *new_workers.routes,
        *PayloadDownloads(store, Path(paths.BLOBS), membership, new_workers.identify).routes,
        *StoreApi(store, replication).routes,
        *Registry(store, replication, baked).routes,
        *PublicImages(baked).routes,
    ]
    context = tls_context(certificate, key, [paths.CONTENT_CA, paths.KUBERNETES_CA, paths.MACHINE_CA])
    api_context = client_context(api_certificate, api_key, authority=paths.KUBERNETES_CA)
    check_administrator = partial(administrators.check, api_context)
    server = ContentServer((address, CONTENT_PORT), context, routes, check_administrator, membership, Limits())
    server.prepare()
    threading.Thread(target=server.serve, daemon=True).start()
    threading.Thread(target=_scrub_daily, args=(store,), daemon=True).start()
    log.info("serving software payloads, container images and updates from %s on port %d", folder, CONTENT_PORT)
    while True:
        replication.pull()
        time.sleep(_REPLICATION_INTERVAL_S)
        store.collect_garbage()


def _scrub_daily(store: Store) -> NoReturn:
    while True:
        store.scrub()
        time.sleep(_SCRUB_INTERVAL_S)


def _other_control_planes(certificate: Path, key: Path) -> list[Client]:
    planes = api_servers.listed(Path(paths.API_SERVERS).read_text())
    context = client_context(certificate, key)
    return [Client(plane.host, context, _PEER_TIMEOUT_S) for plane in planes if plane.name != os.environ["NODE_NAME"]]


def _size_limit(folder: Path) -> int:
    """Return the bytes that the store may use: most of a disk of its own, otherwise a quarter."""
    folder.mkdir(exist_ok=True)
    has_own_disk = folder.stat().st_dev != folder.parent.stat().st_dev
    return int(shutil.disk_usage(folder).total * (0.9 if has_own_disk else 0.25))
