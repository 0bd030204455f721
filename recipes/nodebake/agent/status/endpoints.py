"""Probe the health endpoints of this machine's daemons over loopback, and read its Node from the API server."""

from __future__ import annotations

import json
import logging
import ssl
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import DAEMONS, Daemon

from ..etcd.client import REPAIR_ETCD
from ..host.system import System
from ..kube import api_servers
from ..kube.as_node import TIMEOUT_S, node_context, node_url
from ..kube.client import Connection, loopback_context

log = logging.getLogger(__name__)

_ADDRESS = "127.0.0.1"
_BAD_CONDITIONS = ("MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable")


@dataclass(frozen=True)
class Endpoint:
    """The result of a probe.

    Attributes:
        name: Name of the unit without ".service", or "node" for this machine's Node.
        url: The URL that was requested.
        problem: What is wrong. None if the endpoint is healthy.
    """

    name: str
    url: str
    problem: str | None


def probe_all(system: System, unit_names: Collection[str]) -> list[Endpoint]:
    """Probe the health endpoints of these units, all at the same time."""
    daemons = [daemon for daemon in DAEMONS if daemon.unit in unit_names]
    if not daemons:
        return []
    with ThreadPoolExecutor(len(daemons)) as pool:
        return list(pool.map(lambda daemon: Endpoint(daemon.name, _url(daemon), _probe(system, daemon)), daemons))


def check_node(system: System, name: str) -> Endpoint | None:
    """Check this machine's Node at the API server. Return None if the kubelet has no certificate to request it with."""
    url = node_url(system, name)
    return None if url is None else Endpoint("node", url, _probe_node(system, url))


def _probe_node(system: System, url: str) -> str | None:
    address = urlsplit(url)
    try:
        with closing(Connection(url, node_context(system), TIMEOUT_S)) as connection:
            response = connection.exchange("GET", address.path)
    except ssl.SSLCertVerificationError as error:
        return f"cannot verify the certificate of the API server at {url}: {error.verify_message}"
    except OSError as error:
        return f"cannot read this machine's Node from {url}: {api_servers.reason(error, address.hostname or '')}"
    if response.status != HTTPStatus.OK:
        return f"cannot read this machine's Node from {url}: the API server answers {response.status} instead of 200"
    try:
        return _condition_problem(json.loads(response.body)["status"]["conditions"])
    except (ValueError, KeyError, TypeError, RecursionError):
        return f"cannot read this machine's Node from {url}: the response has no valid status.conditions"


def _condition_problem(conditions: list[dict[str, Any]]) -> str | None:
    """Return what is wrong with a Node, or None. A Node should be Ready, and have none of _BAD_CONDITIONS."""
    by_type = {str(condition["type"]): condition for condition in conditions}
    ready = by_type.get("Ready", {})
    if ready.get("status") != "True":
        return f"is not Ready: {ready.get('message', 'the kubelet has not reported its state yet')}"
    problems = [
        f"{name}: {condition.get('message', '')}"
        for name, condition in by_type.items()
        if name in _BAD_CONDITIONS and condition["status"] == "True"
    ]
    return "; ".join(problems) or None


def _url(daemon: Daemon) -> str:
    scheme = "https" if daemon.tls else "http"
    return f"{scheme}://{_ADDRESS}:{daemon.port}{daemon.path}"


def _probe(system: System, daemon: Daemon) -> str | None:
    url = _url(daemon)
    try:
        with closing(Connection(url, _tls_context(system, daemon), TIMEOUT_S, name=api_servers.NAME)) as connection:
            response = connection.exchange("GET", daemon.path)
    except ssl.SSLCertVerificationError as error:
        return f"cannot verify the certificate of the health endpoint {url}: {error.verify_message}"
    except OSError as error:
        # The problem leaves out the error, which can change with every request. First boot reports each new text.
        log.debug("cannot connect to the health endpoint %s: %s", url, error)
        return f"the health endpoint {url} does not answer"
    if daemon.name == "etcd" and b"NOSPACE" in response.body:
        return f"the database is full, and etcd refuses all writes. To compact and defragment it: {REPAIR_ETCD}"
    if response.status != HTTPStatus.OK:
        return f"the health endpoint {url} answers {response.status} instead of 200"
    return None


def _tls_context(system: System, daemon: Daemon) -> ssl.SSLContext | None:
    if not daemon.tls:
        return None
    if daemon.tls == "verified":
        return ssl.create_default_context(cafile=str(system.path(paths.KUBERNETES_CA)))
    return loopback_context()
