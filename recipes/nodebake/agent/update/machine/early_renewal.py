"""Renew a worker's client certificate early, so that the worker can stay without power for a year.

The kubelet itself renews only when 10 to 30 percent of the lifetime remain, which no setting changes (jitteryDuration
in client-go's certificate_manager.go). A control plane needs no reserve, because it can sign its kubelet's certificate.

Nothing restarts. The running kubelet keeps its earlier certificate, which is still valid, and reads the new one at its
next start.
"""

from __future__ import annotations

import logging
import time
from datetime import UTC, datetime, timedelta

from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError

from ...host.identity import validity
from ...host.system import System
from ...status import certificates
from ...volume_service.publication import Publication
from . import renewal

log = logging.getLogger(__name__)

_DUE_FRACTION = 2 / 3  # of the configured lifetime. By default, at least 486 days remain
_DAY_FILE = f"{paths.UPDATE_RUNTIME}/certificate-expires"
_PAUSE_S = 60
_REQUEST_S = 300  # a new request follows each failure, and a machine may have only 1,000 in a day
_AFTER_SUCCESS_S = 6 * 3600  # the new certificate may be due already, because none outlasts the CA


class EarlyRenewal:
    """Renews the certificate when it is due, and publishes the day of its expiry for `status --cluster`."""

    def __init__(self, system: System, node: str) -> None:
        self._system = system
        self._publication = Publication(system, node, certificates.WORKER_ANNOTATION, _DAY_FILE)
        self._next_request = 0.0

    def reconcile(self) -> float:
        """Check the certificate, and return the seconds until the next call."""
        end = self._present_end()
        if end is None:
            return _PAUSE_S
        self._publication.update(f"{end:%Y-%m-%d}")
        reserve = validity(self._system, "KUBELET") * _DUE_FRACTION
        is_due = timedelta(0) < end - datetime.now(UTC) < reserve  # an expired certificate cannot request another
        if not is_due or time.monotonic() < self._next_request:
            return _PAUSE_S
        try:
            self._renew()
        except UpdateError as error:
            log.warning("%s", error)
            return _PAUSE_S
        self._next_request = time.monotonic() + _AFTER_SUCCESS_S
        return 0

    def _renew(self) -> None:
        pem = renewal.request_client_certificate(self._system, time.monotonic() + _REQUEST_S)
        new_end = certificates.expiry(pem)
        present_end = self._present_end()  # a key rotation may have installed a certificate of the new CA meanwhile
        if new_end and present_end and new_end > present_end:
            renewal.install_client_certificate(self._system, pem)
            log.info("renewed the kubelet's client certificate, which is now valid until %s", f"{new_end:%Y-%m-%d}")

    def _present_end(self) -> datetime | None:
        pem = self._system.read(paths.KUBELET_CERTIFICATE)
        return certificates.expiry(pem) if pem else None
