"""Wait until an API server is ready: nodebake wait-for-api [token | subnet]

Without an argument, wait until the API server of this machine is ready.

token: Wait until this machine's bootstrap token can read the Lease of kube-controller-manager, which signs the
kubelet's certificate. Return immediately if the kubelet already has a valid certificate. A kubelet that starts too
early retries more and more slowly, and its Node becomes Ready up to 20 seconds later than necessary. If the token is
refused for a minute, print a remedy once.

subnet: Wait until this machine's Node has a subnet of the pod network, because flanneld exits without one. The request
uses the kubelet's certificate, so first wait until the kubelet has joined, which can take hours.

In all cases, print after ten seconds why no API server answers, and print again when the reason changes.
"""

from __future__ import annotations

import json
import math
import os
import random
import re
import ssl
import subprocess
import time
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

from ..kube import api_servers
from ..kube.client import Connection
from ..protocol import paths
from ..protocol.daemons import API_PORT
from ..protocol.paths import KUBERNETES_CA

BOOTSTRAP = Path("/etc/kubernetes/bootstrap-kubelet.conf")
FLANNELD = Path("/etc/kubernetes/flanneld.conf")
JOINED = Path("/var/lib/kubelet/pki/kubelet-client-current.pem")
SIGNER_LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
SILENT = 10  # seconds until the first reason is printed; other machines may start a moment later
REPEAT = 60  # seconds between two reasons
REFUSED = 60  # seconds until the remedy is printed; every token is refused until a control plane has created its Secret
NO_SIGNER = "kube-controller-manager has not started on any control plane"
UNKNOWN = (
    "The API server does not know this machine's token. If this machine is new, update the cluster: doit update. "
    "If it was a Node before: kubectl delete node NAME. If installBy has passed, update the cluster and use a new ISO: "
    "doit rekey NAME && doit update"
)


def main(condition: str = "ready") -> None:
    server = f"https://127.0.0.1:{API_PORT}"
    path = "/readyz"
    headers = {}
    # First and longest pause between two requests in seconds, and the factor by which the pause grows. Short pauses are
    # harmless here, because only this machine sends such requests to its own API server.
    first = 0.1
    last = 1.0
    growth = 1.05
    if condition == "token" and joined():
        return
    context = ssl.create_default_context(cafile=KUBERNETES_CA)
    if condition != "ready":
        file = BOOTSTRAP if condition == "token" else FLANNELD
        config = dict(re.findall(r'^\s+(server|token): "([^"]*)"$', file.read_text(), re.MULTILINE))
        server = config["server"]
        first = 0.25
        last = 5.0
        growth = 1.2  # thousands of machines ask a few API servers
        if condition == "token":
            path = SIGNER_LEASE
            headers = {"Authorization": f"Bearer {config['token']}"}
        else:
            path = f"/api/v1/nodes/{os.environ['NODE_NAME']}"
            first = 0.1
            growth = 1.1  # a machine that has just joined gets its subnet within seconds
            if not JOINED.exists():
                print(
                    "waiting until the kubelet has joined the cluster. Its log: journalctl --unit kubelet", flush=True
                )
            while not (JOINED.exists() and JOINED.stat().st_size):
                time.sleep(0.2)
            context.load_cert_chain(JOINED)
    address = urlsplit(server)
    connection = Connection(server, context, 5)
    own_balancer = os.environ.get("ROLE") == "worker" and address.hostname == "127.0.0.1"
    pause = first
    answered = False
    refused: float | None = None  # monotonic time of the first refusal; infinity after the remedy was printed
    report = WaitLog()
    while True:
        before = answered
        try:
            answer = connection.exchange("GET", path, headers=headers)
            if answer.status == 200 and (condition != "subnet" or json.loads(answer.body)["spec"].get("podCIDR")):
                return
            answered = True  # the API server is not ready, or does not know the token or the Node's subnet yet
            if answer.status not in (HTTPStatus.OK, HTTPStatus.UNAUTHORIZED) and report.due():
                no_signer = path == SIGNER_LEASE and answer.status == HTTPStatus.NOT_FOUND
                report.say(NO_SIGNER if no_signer else f"{server} answers {answer.status}")
            if condition == "token" and answer.status == HTTPStatus.UNAUTHORIZED:
                refused = refused or time.monotonic()
                if time.monotonic() - refused > REFUSED:
                    print(UNKNOWN.replace("NAME", os.environ.get("NODE_NAME", "NAME")), flush=True)
                    refused = math.inf
        except OSError as error:  # no API server is running yet
            answered = False
            if report.due():
                reason = f"{server}: {api_servers.reason(error, address.hostname or '')}"
                report.say(behind_balancer() if own_balancer else reason)
        if answered and not before:
            pause = first  # an API server has just started, and will be ready soon
        # Reuse the connection during short pauses, because TLS handshakes are expensive. After a long pause, connect
        # again: the load balancer may choose another API server, which may be ready.
        if not answered or pause > 1:
            connection.close()
        # A failed connection to 127.0.0.1 puts no load on the network, so try again soon.
        longest = 0.5 if not answered and address.hostname == "127.0.0.1" else last
        time.sleep(min(pause, longest) * random.uniform(0.8, 1.2))  # noqa: S311 - machines must not ask in step
        pause = min(pause * growth, last)


class WaitLog:
    """Print why the program waits: first after SILENT seconds, then every REPEAT seconds if the reason has changed."""

    def __init__(self) -> None:
        self._printed = ""
        self._next = time.monotonic() + SILENT

    def due(self) -> bool:
        return time.monotonic() >= self._next

    def say(self, reason: str) -> None:
        self._next = time.monotonic() + REPEAT
        if reason != self._printed:
            print(f"waiting for an API server: {reason}", flush=True)
            self._printed = reason


def behind_balancer() -> str:
    """Return why this machine's load balancer reaches no API server."""
    unreachable = api_servers.problems(api_servers.listed(Path(paths.API_SERVERS).read_text()), Path(KUBERNETES_CA))
    return "; ".join(unreachable) or "this machine's load balancer has not found one yet"


def joined() -> bool:
    """Return True if the kubelet has a valid certificate. After months without power, the certificate has expired."""
    valid = ("openssl", "x509", "-checkend", "0", "-noout", "-in", JOINED)
    return JOINED.exists() and subprocess.run(valid, stdout=subprocess.DEVNULL, check=False).returncode == 0
