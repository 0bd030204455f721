"""The contents of the archive of `nodebake diagnose --cluster`."""

from __future__ import annotations

import logging
import time
from uuid import uuid4

from ..content.client import ContentError
from ..host.log import abbreviate
from ..status.diagnostics.diagnose import DiagnosticArchive
from ..status.diagnostics.send_diagnosis import TIMEOUT_S
from . import cluster_screen, cluster_status, machine_rows
from .requirements import local_content_service

log = logging.getLogger(__name__)

_BATCH_SIZE = 64  # machines; bounds the content service's memory
_MAX_BYTES = 512 << 20  # no batch begins above this size, because the archive may share its disk with etcd
_POLL_S = 1


def add_machines(archive: DiagnosticArchive) -> None:
    """Add the status of all machines, and their own archives. Unhealthy machines come first, healthy workers last."""
    rows = machine_rows.read()
    archive.add_text("status.txt", cluster_screen.text(rows, cluster_status.read_overview(rows)) + "\n")
    names: list[str] = []
    for row in sorted(rows, key=lambda row: (not row.needs_attention, row.role == "worker")):
        if row.health == machine_rows.ReportedHealth.NO_REPORT:
            archive.record_missing(f"{row.name}: no report. Run on that machine: sudo nodebake diagnose")
        else:
            names.append(row.name)
    while names and archive.size < _MAX_BYTES:
        _collect(archive, names[:_BATCH_SIZE])
        del names[:_BATCH_SIZE]
    if names:
        log.warning("the archive has reached %d MiB; omitting %s", _MAX_BYTES >> 20, abbreviate(names))
    for name in names:
        archive.record_missing(f"{name}: the archive is full. Run on that machine: sudo nodebake diagnose")


def _collect(archive: DiagnosticArchive, names: list[str]) -> None:
    service = local_content_service(30)
    route = f"/diagnoses/{uuid4().hex}"
    service.call("PUT", route, names)
    log.info("waiting up to %d s for the archives of %s", TIMEOUT_S, abbreviate(names))
    deadline = time.monotonic() + TIMEOUT_S
    awaited = dict.fromkeys(names, f"no archive within {TIMEOUT_S} s")
    while awaited and time.monotonic() < deadline:
        time.sleep(_POLL_S)
        for name in list(awaited):
            try:
                if content := service.send("GET", f"{route}/{name}"):
                    archive.add_redacted(f"machines/{name}.tar.gz", content)
                    del awaited[name]
                    log.info("received the archive of %s, %d left", name, len(awaited))
            except ContentError as error:
                awaited[name] = str(error)
    for name, reason in awaited.items():
        archive.record_missing(f"{name}: {reason}. Run on that machine: sudo nodebake diagnose")
