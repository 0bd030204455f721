"""Give root's kubectl and Helm a short-lived certificate. Root on a control plane can read the CA's key anyway."""

from __future__ import annotations

import json
import os
from datetime import UTC, datetime

from ..host.system import System
from ..kube.client_certificates import LIFETIME, issue, kubernetes_ca


def main() -> None:
    """Print an ExecCredential for client-go. The user name includes the account that has run sudo."""
    now = datetime.now(UTC)
    user = f"nodebake:login:{os.environ.get('SUDO_USER', 'root')}"
    pem = issue(kubernetes_ca(System()), user, "system:masters", now - LIFETIME, now + LIFETIME).decode()
    renewal = now + LIFETIME / 2
    status = {"clientCertificateData": pem, "clientKeyData": pem, "expirationTimestamp": renewal.isoformat()}
    print(json.dumps({"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": status}))
