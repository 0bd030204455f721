"""Check the health endpoints of this machine's daemons over loopback, and the state of its Node at the API server."""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from ..etcd.client import REPAIR_ETCD
from ..host.system import System
from ..kube import api_servers
from ..kube.as_node import (
    TIMEOUT_S,
    node_context,
    node_url,
)
from ..kube.client import Connection
from ..protocol.daemons import DAEMONS, Daemon
from ..protocol.paths import KUBERNETES_CA

_ADDRESS = "127.0.0.1"
_WORSE = ("MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable")


@dataclass(frozen=True)
class Endpoint:
    """The result of a check.

    name: name of the unit without ".service", or "node"
    problem: None if the endpoint is healthy
    """

    name: str
    url: str
    problem: str | None


def ask(system: System, units: Iterable[str]) -> list[Endpoint]:
    """Check the endpoints of the given units, all at the same time."""
    wanted = [daemon for daemon in DAEMONS if daemon.unit in set(units)]
    if not wanted:
        return []
    with ThreadPoolExecutor(len(wanted)) as pool:
        problems = list(pool.map(lambda daemon: _ask(system, daemon), wanted))
    return [Endpoint(daemon.name, _url(daemon), problem) for daemon, problem in zip(wanted, problems, strict=True)]


def check_node(system: System, name: str) -> Endpoint | None:
    """Check this machine's Node at the API server, with the kubelet's certificate.

    Returns None if the kubelet has no certificate.
    """
    url = node_url(system, name)
    return None if url is None else Endpoint("node", url, _ask_node(system, url))


def _ask_node(system: System, url: str) -> str | None:
    address = urlsplit(url)
    try:
        with closing(Connection(url, node_context(system), TIMEOUT_S)) as connection:
            answer = connection.exchange("GET", address.path)
    except ssl.SSLCertVerificationError as error:
        return f"cannot verify the certificate of {url}: {error.verify_message}"
    except OSError as error:
        return f"{url} does not answer: {api_servers.reason(error, address.hostname or '')}"
    if answer.status != 200:
        return f"{url} answers {answer.status}"
    try:
        return _condition(json.loads(answer.body)["status"]["conditions"])
    except (ValueError, KeyError, TypeError, RecursionError):
        return f"{url} reports no conditions"


def _condition(conditions: list[dict[str, Any]]) -> str | None:
    """Return what is wrong with a Node, or None. It should be Ready, and have none of the conditions in _WORSE."""
    by_type = {str(condition["type"]): condition for condition in conditions}
    ready = by_type.get("Ready", {})
    wrong = [condition for name, condition in by_type.items() if name in _WORSE and condition["status"] == "True"]
    if ready.get("status") != "True":
        return f"is not Ready: {ready.get('message', 'the kubelet has not reported its state yet')}"
    return "; ".join(f"{condition['type']}: {condition.get('message', '')}" for condition in wrong) or None


def _url(daemon: Daemon) -> str:
    return f"http{'s' if daemon.tls else ''}://{_ADDRESS}:{daemon.port}{daemon.path}"


def _ask(system: System, daemon: Daemon) -> str | None:
    url = _url(daemon)
    try:
        with closing(Connection(url, _trust(system, daemon), TIMEOUT_S, name=api_servers.NAME)) as connection:
            answer = connection.exchange("GET", daemon.path)
    except ssl.SSLCertVerificationError as error:
        return f"cannot verify the certificate of {url}: {error.verify_message}"
    except OSError:
        # Leave out the exact error. It can change with every request, and first boot reports each new text.
        return f"{url} does not answer"
    if daemon.name == "etcd" and b"NOSPACE" in answer.body:
        return f"the database is full, and etcd refuses all writes. To make room: {REPAIR_ETCD}"
    return None if answer.status == 200 else f"{url} answers {answer.status}"


def _trust(system: System, daemon: Daemon) -> ssl.SSLContext | None:
    if not daemon.tls:
        return None
    if daemon.tls == "verified":
        return ssl.create_default_context(cafile=str(system.path(KUBERNETES_CA)))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # not verified: the connection is local and carries no secret
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
