"""Issue the first certificate of a control plane's kubelet: nodebake sign-kubelet HOURS

A control plane has the CA's key anyway. So a reinstalled one needs no token, no deleted Node, and no date before
installBy. The kubelet renews the certificate like any other.
"""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from cryptography import x509

from ..host.files import set_link, write_atomic
from ..kube.client_certificates import AUTHORITY, issue
from . import wait_for_api


def main(hours: int) -> None:
    """Issue the certificate unless the kubelet has a valid one."""
    with suppress(OSError, ValueError):
        present = x509.load_pem_x509_certificate(wait_for_api.JOINED.read_bytes())
        if present.not_valid_before_utc <= datetime.now(UTC) < present.not_valid_after_utc:
            return
    wait_for_api.main()  # a kubelet that starts before its API server retries more and more slowly
    now = datetime.now(UTC)
    user = f"system:node:{os.environ['NODE_NAME']}"
    start = now - timedelta(minutes=5)
    end = now + timedelta(hours=hours)
    file = wait_for_api.JOINED.with_name(f"kubelet-client-{now:%Y-%m-%d-%H-%M-%S}.pem")
    file.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(file, issue(AUTHORITY, user, "system:nodes", start, end), mode=0o600)
    set_link(wait_for_api.JOINED, str(file))
