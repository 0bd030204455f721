"""Issue the first certificate of a control plane's kubelet: nodebake sign-kubelet HOURS

A control plane has the CA's key anyway. So a reinstalled one needs no token, no deleted Node, and no date before
installBy. The kubelet renews the certificate like any other.
"""

from __future__ import annotations

import logging
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509

from nodebake.protocol import paths

from ..host.files import set_link, write_atomic
from ..host.system import System
from ..kube.client_certificates import issue, kubernetes_ca
from . import wait_for_api

log = logging.getLogger(__name__)


def main(hours: int) -> None:
    """Issue a certificate with this lifetime, unless the kubelet has a valid one."""
    link = Path(paths.KUBELET_CERTIFICATE)
    if _is_valid(link):
        log.debug("the kubelet already has a valid client certificate")
        return
    wait_for_api.main("ready")  # a kubelet that starts before its API server retries more and more slowly
    now = datetime.now(UTC)
    user = f"system:node:{os.environ['NODE_NAME']}"
    start = now - timedelta(minutes=5)
    end = now + timedelta(hours=hours)
    file = link.with_name(f"kubelet-client-{now:%Y-%m-%d-%H-%M-%S}.pem")
    write_atomic(file, issue(kubernetes_ca(System()), user, "system:nodes", start, end), mode=0o600)
    set_link(link, str(file))
    log.info("issued a client certificate for this machine's kubelet, valid until %s", f"{end:%Y-%m-%d}")


def _is_valid(file: Path) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
    except (OSError, ValueError):
        return False
    return certificate.not_valid_before_utc <= datetime.now(UTC) < certificate.not_valid_after_utc
