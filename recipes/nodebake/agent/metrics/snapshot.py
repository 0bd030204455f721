"""Write the files that nodebake-metrics.service serves with: this machine's metrics, and the serving certificate.

Only root can read their sources. So this module runs in nodebake-update.service, which listens on no port.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import CONTROLLER, METRICS
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.ancestry import combine
from nodebake.protocol.updates.rollout import ROLLBACK_NAMES, RolloutState

from ..etcd import backups, uploads
from ..etcd import client as etcd
from ..host import generations, last_rollout, mirror, systemd
from ..host.files import write_atomic
from ..host.system import System
from ..status import certificates
from ..status.certificates import Certificate
from ..status.monitor import HealthMonitor
from .gauges import Gauge, Sample, exposition

_INTERVAL_S = 30
_COPIES_S = 300  # each reading lists all claims and their pods
_MODE = 0o640  # the folder gives its files the server's group


class Snapshot:
    """The files for the server. A scrape only reads them, so no client can make root do any work."""

    def __init__(self, system: System, monitor: HealthMonitor) -> None:
        self._system = system
        self._monitor = monitor
        self._pems: list[tuple[str, bytes]] = []
        self._certificates: list[Certificate] = []
        self._copy_samples: list[Sample] = []
        self._next_copies = 0.0

    def refresh(self) -> float:
        """Write the files, or delete them if the machine serves no metrics. Return the seconds until the next call."""
        system = self._system
        units = systemd.names(system)
        if METRICS not in units:
            system.path(paths.METRICS_SNAPSHOT).unlink(missing_ok=True)
            system.path(paths.METRICS_KEY_PAIR).unlink(missing_ok=True)
            return _INTERVAL_S
        write_atomic(system.path(paths.METRICS_SNAPSHOT), exposition(self._samples(units)), mode=_MODE)
        sources = [paths.METRICS_CERTIFICATE, paths.METRICS_KEY]
        if "kubelet.service" in units:
            sources = [paths.KUBELET_SERVING_CERTIFICATE]  # includes the key
        if key_pair := b"".join(filter(None, map(system.read, sources))):
            write_atomic(system.path(paths.METRICS_KEY_PAIR), key_pair, mode=_MODE)
        return _INTERVAL_S

    def _samples(self, units: Sequence[str]) -> Iterator[Sample]:
        system = self._system
        yield Sample(Gauge.COLLECTION_TIMESTAMP_SECONDS, time.time())
        if (problems := self._monitor.problems) is not None:
            yield Sample(Gauge.HEALTHY, not problems)
        if boot_mirror := mirror.read(system):
            yield Sample(Gauge.BOOT_MIRROR_DEGRADED, boot_mirror.is_degraded)
        if running := generations.running(system):
            yield Sample(Gauge.GENERATION, running.number)
        if highest := combine([generations.last_followed(system), generations.highest(system)]):
            yield Sample(Gauge.HIGHEST_GENERATION, highest.generation.number)
        with suppress(UnreadableRecord):  # `nodebake status` reports the file
            if rollout := last_rollout.read(system):
                for state in dict.fromkeys((*RolloutState, *ROLLBACK_NAMES.values())):
                    yield Sample(Gauge.ROLLOUT_STATE, state == rollout.state_name, {"state": state})
        if backups.TIMER in units and (last_backup := backups.last_time(system)):
            yield Sample(Gauge.LAST_BACKUP_TIMESTAMP_SECONDS, last_backup.timestamp())
            yield Sample(Gauge.BACKUP_MAX_AGE_SECONDS, backups.max_age(system).total_seconds())
        if uploads.TIMER in units and (last_upload := uploads.last_time(system)):
            yield Sample(Gauge.UPLOADED_BACKUP_TIMESTAMP_SECONDS, last_upload.timestamp())
        if "etcd.service" in units and (database := etcd.database()):
            yield Sample(Gauge.ETCD_SIZE_BYTES, database.size)
            yield Sample(Gauge.ETCD_QUOTA_BYTES, database.quota)
        if CONTROLLER in units:
            yield from self._copies()
        yield from self._expiries()

    def _copies(self) -> list[Sample]:
        if time.monotonic() > self._next_copies:
            from .copies import samples  # needs `cryptography`, which only control planes have

            self._copy_samples = samples(self._system)
            self._next_copies = time.monotonic() + _COPIES_S
        return self._copy_samples

    def _expiries(self) -> Iterator[Sample]:
        pems = list(certificates.read_all(self._system))
        if pems != self._pems:  # a check runs openssl for each certificate
            self._certificates = certificates.check_all(self._system, datetime.now(UTC))
            self._pems = pems
        for certificate in self._certificates:
            if certificate.not_after is None:
                self._pems = []  # openssl may have failed only this time
                continue
            renewal = "manual" if certificate.action else "automatic"
            labels = {"path": certificate.path, "renewal": renewal}
            yield Sample(Gauge.CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS, certificate.not_after.timestamp(), labels)
