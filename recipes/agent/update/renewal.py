"""Exchange what the old shared keys have signed on this node: the kubelet's certificates and the pods' tokens."""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path

from ..host import identity, systemd
from ..host.files import fsync, set_link
from ..host.system import System, run
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError
from ..protocol import paths
from ..protocol.daemons import NETWORK_POLICIES
from ..protocol.errors import UpdateError
from ..protocol.types import Json

_REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
_CLIENTS = {"kubelet.service", "kube-proxy.service", "flanneld.service", NETWORK_POLICIES}


def renew(system: System, pods: Collection[str], seconds: int) -> None:
    """Renew the credentials. Containers keep running.

    pods: UIDs of the pods that have to get new tokens

    Raises UpdateError if that takes longer than the seconds, and OSError.
    """
    end = time.monotonic() + seconds
    pem = _new_client_certificate(system, end)
    file = Path(paths.KUBELET_PKI, f"kubelet-client-{datetime.now(UTC):%Y-%m-%d-%H-%M-%S}.pem")
    file.touch(0o600)
    file.write_bytes(pem)
    fsync(file)
    set_link(Path(paths.KUBELET_CERTIFICATE), str(file))
    # A kubelet that starts requests a serving certificate if it has none, and new tokens for all pods.
    for serving in file.parent.glob("kubelet-server-*.pem"):
        serving.unlink()
    old_tokens = _tokens(system, pods)
    run(["systemctl", "restart", *_CLIENTS.intersection(systemd.names(system))], seconds=seconds)
    while not system.exists(paths.KUBELET_SERVING_CERTIFICATE):
        _pause(end, "the kubelet has got no serving certificate. See: kubectl get csr")
    while old_tokens & _tokens(system, pods):
        _pause(end, "the kubelet has not replaced the tokens of its pods. See: journalctl -u kubelet")


def _new_client_certificate(system: System, end: float) -> bytes:
    """Request a certificate with the present one, as the kubelet does. Return it with its new key, PEM."""
    key = _openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    subject = f"/O=system:nodes/CN=system:node:{identity.identity(system).node}"
    pem = _openssl("req", "-new", "-config", "/dev/null", "-key", "/dev/stdin", "-subj", subject, data=key)
    spec = {
        "request": base64.b64encode(pem).decode(),
        "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        "usages": ["digital signature", "client auth"],
    }
    request: Json = {"metadata": {"generateName": "csr-"}, "spec": spec}
    while not (issued := request.get("status", {}).get("certificate")):
        try:
            request = _submit_or_read(system, request)
            reason = "See: kubectl get csr"
        except (OSError, ApiError) as error:
            reason = str(error)
        _pause(end, f"the kubelet has got no new certificate. {reason}")
    return base64.b64decode(issued) + key


def _submit_or_read(system: System, request: Json) -> Json:
    with connect_as_node(system, 15) as connection:
        if name := request["metadata"].get("name"):
            answer = connection.exchange("GET", f"{_REQUESTS}/{name}")
        else:
            body = json.dumps(request).encode()
            answer = connection.exchange("POST", _REQUESTS, body, {"Content-Type": "application/json"})
    return dict(json.loads(answer.checked()))


def _tokens(system: System, pods: Collection[str]) -> set[Path]:
    """Return the folders with the pods' tokens. The kubelet writes each new token into a new folder."""
    patterns = [f"var/lib/kubelet/pods/{uid}/volumes/*~projected/kube-api-access-*/..data" for uid in pods]
    return {system.path(link).resolve() for pattern in patterns for link in system.glob(pattern)}


def _openssl(*arguments: str, data: bytes = b"") -> bytes:
    done = run(["openssl", *arguments], data=data)
    if done.code != 0:
        raise UpdateError(f"openssl {arguments[0]} has failed. Check it on that machine: openssl version")
    return done.text.encode()


def _pause(end: float, problem: str) -> None:
    if time.monotonic() > end:
        raise UpdateError(problem)
    time.sleep(1)
