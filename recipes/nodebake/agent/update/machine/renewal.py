"""Renew the credentials that the old shared keys have signed on this node: kubelet certificates and pod tokens."""

from __future__ import annotations

import base64
import json
import logging
import time
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.machine.daemons import NETWORK_POLICIES
from nodebake.protocol.types import Json

from ...host import files, identity, systemd
from ...host.system import System, run
from ...kube.as_node import connect_as_node, is_ready
from ...kube.client import ApiError

log = logging.getLogger(__name__)

_CSRS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
# The units that authenticate with the kubelet's client certificate
_CLIENT_UNITS = {"kubelet.service", "kube-proxy.service", "flanneld.service", NETWORK_POLICIES}


def renew(system: System, timeout: int) -> None:
    """Renew the kubelet's certificates and the pods' service account tokens. Containers keep running.

    Args:
        system: This machine.
        timeout: Seconds for the whole renewal.

    Raises:
        UpdateError: The renewal takes longer than the timeout.
        OSError: The machine's disk fails.
    """
    deadline = time.monotonic() + timeout
    pod_uids = _ready_pods(system)
    install_client_certificate(system, request_client_certificate(system, deadline))
    # A kubelet that starts requests a serving certificate if it has none, and new tokens for all pods.
    for serving_certificate in system.path(paths.KUBELET_PKI).glob("kubelet-server-*.pem"):
        serving_certificate.unlink()
    old_tokens = _token_folders(system, pod_uids)
    log.info("the kubelet has a new client certificate; restarting the services that use the certificate")
    run(["systemctl", "restart", *_CLIENT_UNITS.intersection(systemd.names(system))], seconds=timeout)
    while not system.exists(paths.KUBELET_SERVING_CERTIFICATE):
        _sleep_or_fail(deadline, "cannot renew the kubelet's serving certificate: none was issued in time")
    while remaining := old_tokens & _token_folders(system, pod_uids):
        if time.monotonic() > deadline:  # a tenant can cause this, by deleting the ServiceAccount of a running pod
            log.warning("the kubelet has not renewed the service account tokens of %d pods; continuing", len(remaining))
            return
        time.sleep(1)


def _ready_pods(system: System) -> list[str]:
    """Return the UIDs of this node's ready pods."""
    path = f"/api/v1/pods?fieldSelector=spec.nodeName={identity.identity(system).node}"
    try:
        with connect_as_node(system, 15) as connection:
            pods = json.loads(connection.exchange("GET", path, limit=None).checked())["items"]
    except (OSError, ApiError) as error:
        log.warning("cannot list this node's pods: %s; the update will not wait for their new tokens", error)
        return []
    return [pod["metadata"]["uid"] for pod in pods if is_ready(pod) and "deletionTimestamp" not in pod["metadata"]]


def request_client_certificate(system: System, deadline: float) -> bytes:
    """Request a certificate with the present certificate, as the kubelet does. Return it with its new key, as PEM."""
    key = _openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    subject = f"/O=system:nodes/CN=system:node:{identity.identity(system).node}"
    request = _openssl("req", "-new", "-config", "/dev/null", "-key", "/dev/stdin", "-subj", subject, data=key)
    spec = {
        "request": base64.b64encode(request).decode(),
        "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        "usages": ["digital signature", "client auth"],
    }
    csr: Json = {"metadata": {"generateName": "csr-"}, "spec": spec}
    while not csr.get("status", {}).get("certificate"):
        try:
            csr = _submit_or_read(system, csr)
            reason = "none was issued in time"
        except (OSError, ApiError) as error:
            reason = str(error)
        _sleep_or_fail(deadline, f"cannot renew the kubelet's client certificate: {reason}")
    return base64.b64decode(csr["status"]["certificate"]) + key


def install_client_certificate(system: System, pem: bytes) -> None:
    """Store a certificate as the kubelet does: in a file with the time in its name, and a link to that file."""
    link = system.path(paths.KUBELET_CERTIFICATE)
    file = link.with_name(f"kubelet-client-{datetime.now(UTC):%Y-%m-%d-%H-%M-%S}.pem")
    files.write_atomic(file, pem, mode=0o600)
    files.set_link(link, str(file))


def _submit_or_read(system: System, csr: Json) -> Json:
    """Create the CertificateSigningRequest if it has no name yet. Return its current state."""
    with connect_as_node(system, 15) as connection:
        if name := csr["metadata"].get("name"):
            response = connection.exchange("GET", f"{_CSRS}/{name}")
        else:
            response = connection.exchange(
                "POST", _CSRS, json.dumps(csr).encode(), {"Content-Type": "application/json"}
            )
    return dict(json.loads(response.checked()))


def _token_folders(system: System, pod_uids: Collection[str]) -> set[Path]:
    """Return the folders with the pods' tokens. The kubelet writes each new token into a new folder."""
    patterns = [f"var/lib/kubelet/pods/{uid}/volumes/*~projected/kube-api-access-*/..data" for uid in pod_uids]
    return {system.path(link).resolve() for pattern in patterns for link in system.glob(pattern)}


def _openssl(*arguments: str, data: bytes = b"") -> bytes:
    result = run(["openssl", *arguments], data=data)
    if result.code != 0:
        raise UpdateError(
            f"cannot create a certificate request for the kubelet: `openssl {arguments[0]}` failed",
            "Check that OpenSSL works on that machine: openssl version",
        )
    return result.text.encode()


def _sleep_or_fail(deadline: float, problem: str) -> None:
    """Sleep for a second, or raise UpdateError if the monotonic deadline has passed."""
    if time.monotonic() > deadline:
        raise UpdateError(problem, "To see whether the request was approved, run: kubectl get csr")
    time.sleep(1)
