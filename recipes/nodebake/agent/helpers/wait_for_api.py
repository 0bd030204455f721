"""Delay a systemd unit until an API server is ready for it: nodebake wait-for-api [ready | token | subnet]

After ten seconds the program logs why it waits, and again when the reason changes.
"""

from __future__ import annotations

import json
import logging
import os
import re
import ssl
import subprocess
import time
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import API_PORT

from ..host.files import write_atomic
from ..kube import api_servers
from ..kube.backoff import Backoff
from ..kube.client import Connection, Response

log = logging.getLogger(__name__)

SIGNER_LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
SILENT_S = 10  # until the first reason is logged; other machines may start a moment later
_REPEAT_S = 60  # between two reasons
_REJECTED_S = 60  # until the remedy is logged; every token is rejected until a control plane has created its Secret
_LOOPBACK = "127.0.0.1"
_LOOPBACK_DELAY_S = 0.5  # a failed connection to this machine puts no load on the network, so it is repeated soon
_KEEP_ALIVE_S = 1.0  # longest delay during which the connection stays open


def main(condition: str = "ready") -> None:
    """Wait until the condition "ready", "token" or "subnet" is true. Each is explained in its class."""
    if condition == "ready":
        _wait(_OwnServerReady())
    elif condition == "subnet":
        _wait_for_kubelet_certificate()
        _wait(_SubnetAssigned())
    elif not has_valid_kubelet_certificate():
        _wait(_TokenAccepted())
        Path(paths.TOKEN_REJECTED).unlink(missing_ok=True)


class WaitLog:
    """Log why a program waits: first after ten seconds, then once a minute if the reason has changed."""

    def __init__(self) -> None:
        self._last_reason = ""
        self._next_time = time.monotonic() + SILENT_S

    def is_due(self) -> bool:
        """Return whether it is time to call report()."""
        return time.monotonic() >= self._next_time

    def report(self, reason: str) -> None:
        """Log the reason, unless it was the last one."""
        self._next_time = time.monotonic() + _REPEAT_S
        if reason != self._last_reason:
            log.warning("waiting for an API server: %s", reason)
            self._last_reason = reason


class _Condition:
    """A GET request that is repeated until it succeeds."""

    def __init__(self, server: str, path: str, backoff: Backoff) -> None:
        self.server = server
        self.path = path
        self.backoff = backoff
        self.headers: dict[str, str] = {}
        self.context = ssl.create_default_context(cafile=paths.KUBERNETES_CA)

    def is_met(self, response: Response) -> bool:
        return response.status == HTTPStatus.OK

    def report(self, response: Response, wait_log: WaitLog) -> None:
        """Log why a response does not meet the condition."""
        if response.status not in (HTTPStatus.OK, HTTPStatus.UNAUTHORIZED) and wait_log.is_due():
            wait_log.report(self.explain(response))

    def explain(self, response: Response) -> str:
        return f"{self.server} returns HTTP {response.status}"


class _OwnServerReady(_Condition):
    """The API server of this machine is ready. Short delays are harmless, because only this machine polls it."""

    def __init__(self) -> None:
        super().__init__(f"https://{_LOOPBACK}:{API_PORT}", "/readyz", Backoff(0.1, maximum=1.0, factor=1.05))


class _TokenAccepted(_Condition):
    """This machine's bootstrap token can read the Lease of kube-controller-manager, which signs kubelets' certificates.

    A kubelet that starts earlier retries more and more slowly, and its Node becomes Ready up to 20 seconds too late.
    The delays are long, because thousands of machines poll a few API servers.
    """

    def __init__(self) -> None:
        config = read_kubeconfig(paths.BOOTSTRAP_KUBECONFIG)
        super().__init__(config["server"], SIGNER_LEASE, Backoff(0.25, maximum=5.0, factor=1.2))
        self.headers["Authorization"] = f"Bearer {config['token']}"
        self._first_rejection: float | None = None  # of time.monotonic()
        self._has_logged_remedy = False

    def report(self, response: Response, wait_log: WaitLog) -> None:
        super().report(response, wait_log)
        if response.status != HTTPStatus.UNAUTHORIZED or self._has_logged_remedy:
            return
        if self._first_rejection is None:
            self._first_rejection = time.monotonic()
        if time.monotonic() - self._first_rejection > _REJECTED_S:
            write_atomic(Path(paths.TOKEN_REJECTED), "")  # the health check shows the remedy on the console
            log.error(
                "cannot join the cluster: the API server does not know this machine's token. "
                "If this machine is new, update the cluster, starting on the build host: doit update. "
                "If it was reinstalled, or its ISO has expired, run on a control plane: sudo nodebake admit %s",
                os.environ.get("NODE_NAME", "NAME"),
            )
            self._has_logged_remedy = True

    def explain(self, response: Response) -> str:
        if response.status == HTTPStatus.NOT_FOUND:
            return "kube-controller-manager has not started on any control plane yet"
        return super().explain(response)


class _SubnetAssigned(_Condition):
    """This machine's Node has a subnet of the pod network. flanneld exits without one.

    A machine that has just joined gets its subnet within seconds, so the first delays are short.
    """

    def __init__(self) -> None:
        server = read_kubeconfig(paths.FLANNELD_KUBECONFIG)["server"]
        super().__init__(server, f"/api/v1/nodes/{os.environ['NODE_NAME']}", Backoff(0.1, maximum=5.0, factor=1.1))
        self.context.load_cert_chain(Path(paths.KUBELET_CERTIFICATE))

    def is_met(self, response: Response) -> bool:
        return super().is_met(response) and bool(json.loads(response.body)["spec"].get("podCIDR"))


def _wait(condition: _Condition) -> None:
    connection = Connection(condition.server, condition.context, 5)
    is_loopback = urlsplit(condition.server).hostname == _LOOPBACK
    wait_log = WaitLog()
    was_reachable = False
    while True:
        try:
            response = connection.exchange("GET", condition.path, headers=condition.headers)
        except OSError as error:
            if wait_log.is_due():
                wait_log.report(_why_unreachable(condition.server, error))
            was_reachable = False
            delay = condition.backoff.next_delay(_LOOPBACK_DELAY_S) if is_loopback else condition.backoff.next_delay()
        else:
            if condition.is_met(response):
                return
            condition.report(response, wait_log)
            if not was_reachable:
                condition.backoff.reset()  # an API server has just started, and will be ready soon
            was_reachable = True
            delay = condition.backoff.next_delay()
        # Reuse the connection during short delays, because TLS handshakes are expensive. After a long delay, connect
        # again: the load balancer may choose another API server, which may be ready.
        if not was_reachable or delay > _KEEP_ALIVE_S:
            connection.close()
        time.sleep(delay)


def _why_unreachable(server: str, error: OSError) -> str:
    host = urlsplit(server).hostname or ""
    if host != _LOOPBACK or os.environ.get("ROLE") != "worker":
        return f"{server}: {api_servers.reason(error, host)}"
    # A worker's own load balancer closes the connection without a reason, so check each API server behind it.
    servers = api_servers.listed(Path(paths.API_SERVERS).read_text())
    problems = api_servers.problems(servers, Path(paths.KUBERNETES_CA))
    return "; ".join(problems) or "the API servers are ready, but this machine's load balancer has not noticed that yet"


def read_kubeconfig(path: str) -> dict[str, str]:
    """Return the fields `server` and `token` of a kubeconfig that Nodebake has written."""
    return dict(re.findall(r'^\s+(server|token): "([^"]*)"$', Path(path).read_text(), re.MULTILINE))


def _wait_for_kubelet_certificate() -> None:
    """Wait until the kubelet has joined the cluster, which can take hours."""
    certificate = Path(paths.KUBELET_CERTIFICATE)
    if not certificate.exists():
        log.info("waiting until the kubelet has joined the cluster. To see its log: journalctl --unit kubelet")
    while not (certificate.exists() and certificate.stat().st_size):
        time.sleep(0.2)


def has_valid_kubelet_certificate() -> bool:
    """Return whether the kubelet has a certificate that has not expired, as it does after months without power."""
    if not Path(paths.KUBELET_CERTIFICATE).exists():
        return False
    command = ("openssl", "x509", "-checkend", "0", "-noout", "-in", paths.KUBELET_CERTIFICATE)
    return subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode == 0
