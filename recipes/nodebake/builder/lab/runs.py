"""The folders of running labs, and the cleanup after labs that were killed.

Each running lab holds a lock on its own folder. When a lab starts, it removes all folders whose locks are free.
"""

import fcntl
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from nodebake.builder.lab import cgroups, host
from nodebake.builder.lab.host import LAB
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.util.locks import locked

RUNS = LAB / "runs"


@contextmanager
def isolated(runs: Path = RUNS) -> Iterator[tuple[Path, Namespaces]]:
    """Prepare the host, and yield a new lab's locked folder below `runs`, and its namespaces.

    At the end, end all processes of the lab and remove the folder.
    """
    host.prepare()
    runs.mkdir(parents=True, exist_ok=True)
    remove_killed(runs)
    with locked(runs):
        folder = runs / secrets.token_hex(4)
        folder.mkdir(mode=0o700)
        lock = _lock(folder)
    assert lock is not None, "the folder is new, so no other process can have locked it"
    try:
        with closing(Namespaces()) as namespaces:
            # systemd-nspawn passes on only the controllers of PID 1. A login session lacks cpuset, which kubelets need.
            for group in cgroups.create(folder.name, "init.scope"):
                (group / "cgroup.procs").write_text(str(namespaces.pid))
            yield folder, namespaces
    finally:
        _remove(folder)
        os.close(lock)


def remove_killed(runs: Path) -> None:
    """Remove the disks and control groups of the labs that were killed, for example by a power failure."""
    with locked(runs):
        for folder in runs.iterdir():
            if folder.is_dir() and (lock := _lock(folder)) is not None:
                _remove(folder)
                os.close(lock)


def _lock(folder: Path) -> int | None:
    """Lock a folder and return the lock's file descriptor; None if another process holds the lock.

    The lock ends when the descriptor is closed or this process ends.
    """
    descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def _remove(folder: Path) -> None:
    cgroups.remove(folder.name)
    for attempt in range(20):  # the last process of a killed lab may still be writing
        try:
            shutil.rmtree(folder)
            return
        except OSError:
            if attempt == 19:
                raise
            time.sleep(0.1)
