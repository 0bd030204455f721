"""Measure the latency of etcd's disk at the installation, and report it later."""

from __future__ import annotations

import logging
import os
import shutil
import time
from pathlib import Path

from nodebake.protocol import paths

from ..host.system import System

log = logging.getLogger(__name__)

MAX_LATENCY_MS = 10  # a synchronous write to etcd's disk should take less (etcd.io, FAQ)
_RECORD_BYTES = 2300  # what etcd's write-ahead log writes at a time
_MAX_WRITES = 100
_MAX_DURATION_S = 1.5


def measure_latency(system: System) -> None:
    """Measure synchronous writes to etcd's disk, and store the result for read_latency(). Ignore errors."""
    folder = system.path(paths.ETCD_DATA)
    if not folder.is_dir():
        folder = system.path(paths.ETCD_DISK_LATENCY).parent
    try:
        latency_ms = _time_writes(folder / "nodebake-writes")
        system.path(paths.ETCD_DISK_LATENCY).write_text(f"{latency_ms:.2f}\n")
    except OSError as error:
        log.debug("cannot measure the write latency of etcd's disk: %s", error)


def read_latency(system: System) -> float | None:
    """Return the milliseconds of a synchronous write to etcd's disk, or None if they were not measured."""
    try:
        return float(system.text(paths.ETCD_DISK_LATENCY, 100) or "")
    except ValueError:
        return None


def warnings(latency_ms: float | None) -> list[str]:
    """Return a warning if the latency is too high for etcd, which waits for its disk at every write."""
    if latency_ms is not None and latency_ms >= MAX_LATENCY_MS:
        return [
            f"etcd's disk is slow: a synchronous write took {latency_ms} ms on average during installation, and etcd"
            f" needs less than {MAX_LATENCY_MS} ms. Use a local SSD with few other writes"
        ]
    return []


def space_warnings(system: System) -> list[str]:
    """Return a warning if etcd's own file system may lack the space for a defragmented copy of the database."""
    folder = system.path(paths.ETCD_DATA)
    if folder.is_mount() and (usage := shutil.disk_usage(folder)).free < usage.used:
        return [f"{paths.ETCD_DATA} is more than half full. Read {paths.RUNBOOK}/fix-a-node.md"]
    return []


def _time_writes(path: Path) -> float:
    """Return the average milliseconds of a write. Like etcd's write-ahead log, write into allocated space."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, 256 << 10)
        started = time.monotonic()
        writes = 0
        while writes < _MAX_WRITES and time.monotonic() - started < _MAX_DURATION_S:
            os.write(descriptor, bytes(_RECORD_BYTES))
            writes += 1
        return (time.monotonic() - started) * 1000 / writes
    finally:
        os.close(descriptor)
        path.unlink()
