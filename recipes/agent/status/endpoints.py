"""Check the health endpoints of this machine's daemons over loopback, and the state of its Node at the API server."""

from __future__ import annotations

import json
import re
import ssl
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from ..host.system import System
from ..kube import api_servers
from ..kube.client import Connection
from ..protocol.daemons import DAEMONS, Daemon

_ADDRESS = "127.0.0.1"
CA = "etc/kubernetes/pki/kubernetes-ca.crt"  # only on machines that run an API server or connect to one
_SECONDS = 3.0
_AS_NODE = "etc/kubernetes/kube-proxy.conf"  # kubeconfig with the API server's URL and this machine's Node as user
_WORSE = ("MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable")
REPAIR_ETCD = "sudo nodebake repair-etcd"
CERTIFICATE = "var/lib/kubelet/pki/kubelet-client-current.pem"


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


def ask_node(system: System, name: str) -> Endpoint | None:
    """Check this machine's Node at the API server, with the kubelet's certificate.

    Returns None if the kubelet has no certificate.
    """
    url = _node_url(system, name)
    return None if url is None else Endpoint("node", url, _ask_node(system, url))


def is_ready(item: dict[str, Any]) -> bool:
    """Return whether a Node or a Pod has the condition Ready."""
    return any((entry["type"], entry["status"]) == ("Ready", "True") for entry in item["status"].get("conditions", ()))


def node_access(system: System, name: str) -> tuple[str, ssl.SSLContext] | None:
    """Return the URL of this machine's Node, and a TLS context with its certificate. None without a kubelet."""
    url = _node_url(system, name)
    return None if url is None else (url, _node_context(system))


def connect_as_node(system: System, seconds: float = _SECONDS) -> closing[Connection]:
    """Return a connection to the API with the kubelet's certificate. Raises OSError if there is none."""
    return closing(Connection(_node_url(system, "") or "", _node_context(system), seconds))


def _node_url(system: System, name: str) -> str | None:
    config = system.text(_AS_NODE) or ""
    server = re.search(r'^ +server: "(https://[^"]+)"$', config, re.MULTILINE)
    return f"{server[1]}/api/v1/nodes/{name}" if server and system.exists(CERTIFICATE) else None


def _node_context(system: System) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(system.path(CA)))
    context.load_cert_chain(system.path(CERTIFICATE))
    return context


def api_server(system: System) -> api_servers.Server | None:
    """Return the server that this machine's kubelet speaks to: a load balancer, or its own machine."""
    match = re.search(r'^ +server: "https://([^":]+):([0-9]+)"$', system.text(_AS_NODE) or "", re.MULTILINE)
    return api_servers.Server("", match[1], int(match[2])) if match else None


def _ask_node(system: System, url: str) -> str | None:
    address = urlsplit(url)
    try:
        with closing(Connection(url, _node_context(system), _SECONDS)) as connection:
            answer = connection.ask("GET", address.path)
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
        with closing(Connection(url, _trust(system, daemon), _SECONDS, name=api_servers.NAME)) as connection:
            answer = connection.ask("GET", daemon.path)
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
        return ssl.create_default_context(cafile=str(system.path(CA)))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # not verified: the connection is local and carries no secret
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
