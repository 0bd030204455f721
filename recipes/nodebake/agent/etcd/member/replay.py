"""Let etcd itself read a copy of a data folder. The database file alone may lack writes that are in the log."""

from __future__ import annotations

import logging
import os
import select
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol import linux, paths

from .. import backups, database
from ..client import EtcdError, revision_of, run_tool
from . import data

log = logging.getLogger(__name__)

_START_S = 120
_RESERVE = 1 << 28  # bytes for the log files that etcd allocates
# The copy has no certificate and listens only on sockets in a private folder, so no member or client talks to it.
_FLAGS = (
    "--data-dir=.",
    "--force-new-cluster",
    "--listen-peer-urls=unix://peer:0",
    "--listen-client-urls=unix://client:0",
    "--advertise-client-urls=unix://client:0",
    "--max-learners=7",
    "--quota-backend-bytes=-1",
    "--heartbeat-interval=10",
    "--election-timeout=100",
)


@dataclass(frozen=True)
class Replay:
    """The result of running etcd on a copy of a data folder.

    Attributes:
        file: The database that etcd has written.
        contents: Its facts. The revision is None if etcd cannot read the database.
        problem: Why writes may be missing, or "".
    """

    file: Path
    contents: database.Contents
    problem: str = ""


@contextmanager
def replayed(folder: Path) -> Iterator[Replay]:
    """Yield all that etcd can read from a data folder. The folder does not change.

    Raises:
        EtcdError: The check has failed, although the data may be intact.
    """
    with ExitStack() as stack:
        try:
            size = _RESERVE + sum(file.stat().st_size for file in folder.rglob("*"))
            work = stack.enter_context(backups.workspace(Path(paths.ETCD_DATA, f"replay-{os.getuid()}")))
            if size > shutil.disk_usage(work).free:
                raise EtcdError(f"cannot check {folder}: its check needs {size >> 20} MiB of free disk space")
            shutil.copytree(folder, work / "member")
            result = _replay(folder, work)
        except OSError as error:
            raise EtcdError(f"cannot check {folder}: {error}") from error
        yield result


def _replay(folder: Path, work: Path) -> Replay:
    file = work / "member" / data.DATABASE
    problem = ""
    try:
        if not data.has_log(folder) or not _run_etcd(work):
            problem = "etcd cannot replay its log"
            shutil.rmtree(work / "member")
            file = work / "restored/member" / data.DATABASE
            flags = f"--data-dir={work}/restored", "--skip-hash-check"
            run_tool("etcdutl", "snapshot", "restore", folder / data.DATABASE, *flags)
        revision_of(file)  # checks all pages
        return Replay(file, database.inspect(file), problem)
    except EtcdError as error:
        log.debug("cannot read %s: %s", folder, error)
        return Replay(file, database.Contents(), "etcd cannot read its database")


def _run_etcd(work: Path) -> bool:
    """Run etcd until it has applied its log and reports that it is ready. Return False if it refuses the data."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as readiness:
        readiness.bind("")  # the kernel chooses an abstract address
        environment = {"NOTIFY_SOCKET": f"@{readiness.getsockname()[1:].decode()}"}
        command = [str(paths.PROGRAMS / "etcd"), *_FLAGS]
        with (
            subprocess.Popen(command, cwd=work, env=environment, stderr=subprocess.DEVNULL) as etcd,
            linux.open_process(etcd.pid) as process,
        ):
            events, _, _ = select.select([readiness.fileno(), process.fileno()], [], [], _START_S)
            etcd.terminate()  # etcd writes its database before it ends
            select.select([process], [], [], _START_S)
            etcd.kill()
            if not events or etcd.wait() == -signal.SIGKILL:
                raise TimeoutError("its check ran out of time or memory")
            return events == [readiness.fileno()]
