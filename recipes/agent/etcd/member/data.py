"""The data of this machine's member: replace it, so that a power failure leaves either the old or the new data.

Other programs only stage new data and stop etcd. systemd then runs start-etcd again, which puts the data in place.
"""

from __future__ import annotations

import fcntl
import logging
import os
import secrets
import select
import shutil
import signal
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from ...host.files import fsync, write_atomic
from ...protocol import paths
from ..client import revision_of, run_tool
from .decide import member_id

log = logging.getLogger(__name__)

_ROOT = Path(paths.ETCD_DATA)
# The agent's files about the data are in this folder too, so that they are replaced with the data.
FOLDER = Path(paths.ETCD_MEMBER_DATA)
DATABASE = FOLDER / "snap/db"
BEGINNING = FOLDER / "beginning.json"  # the state of a member until it has been part of a majority
CONFIRMED = FOLDER / "confirmed"  # an operator's confirmation: the parameter `confirmed` of decide()
_RESCUE = FOLDER / "rescue"
_BOOT = Path("/proc/sys/kernel/random/boot_id")
_STAGED = _ROOT / "staged"
_PROCESS = _ROOT / "process"
_STOP_S = 15


def exists() -> bool:
    """Return whether the member has data, by the same test as etcd."""
    return any((FOLDER / "wal").glob("*.wal"))


def rescue() -> None:
    """Restart etcd as the only member of a new cluster with this member's data."""
    write(_RESCUE, _BOOT.read_text())
    stop_etcd()


def take_rescue() -> bool:
    """Return once whether rescue() has just been called. After a longer interruption, its reasons may be gone."""
    if not _RESCUE.exists():
        return False
    is_recent = _RESCUE.read_text() == _BOOT.read_text() and time.time() - _RESCUE.stat().st_mtime < 6 * _STOP_S
    _RESCUE.unlink()
    return is_recent


def stage_empty() -> None:
    """Let the member start without data the next time, unless other data is staged already."""
    _STAGED.mkdir(mode=0o700, exist_ok=True)


def stage_restored(database: Path, name: str, url: str, *, after: int) -> int:
    """Let the member start the next time as the only member of a new cluster with this database.

    The cluster's revision begins at the present time in microseconds. So clients notice that their caches are outdated,
    even if the same backup is restored twice, and of two clusters the later one has the higher revision.

    Args:
        database: A snapshot, or this member's own database.
        name: Name of this member.
        url: Peer URL of this member.
        after: The highest known revision of any earlier cluster, in case this machine's clock is slow.

    Returns:
        The member's new ID.

    Raises:
        EtcdError: The database is damaged. Nothing is staged then.
    """
    revision = max(time.time_ns() // 1000, after + 10**9)
    step = max(revision - revision_of(database), 10**9)
    token = secrets.token_hex(16)
    with tempfile.TemporaryDirectory(prefix="restoring-", dir=_ROOT) as temporary:
        run_tool(
            "etcdutl",
            "snapshot",
            "restore",
            database,
            f"--data-dir={temporary}",
            f"--name={name}",
            f"--initial-cluster={name}={url}",
            f"--initial-advertise-peer-urls={url}",
            f"--initial-cluster-token={token}",
            f"--bump-revision={step}",
            "--mark-compacted",
            f"--skip-hash-check={str(database == DATABASE).lower()}",  # only snapshots have a hash
        )
        owner = _ROOT.stat()
        for path in Path(temporary).rglob("*"):
            os.chown(path, owner.st_uid, owner.st_gid)
            fsync(path)
        shutil.rmtree(_STAGED, ignore_errors=True)
        Path(temporary, "member").rename(_STAGED)
    fsync(_ROOT)
    return member_id(url, token)


def is_staged() -> bool:
    """Return whether new data waits for the next start of etcd."""
    return _STAGED.exists()


def activate_staged() -> None:
    """Put staged data in place, if there is any. Keep the earlier data beside it."""
    if not is_staged():
        return
    if DATABASE.exists():
        aside = FOLDER.rename(tempfile.mkdtemp(prefix=time.strftime("before-%Y%m%d-%H%M%S-", time.gmtime()), dir=_ROOT))
        log.warning("moved the earlier data of this machine's etcd member to %s. Delete it when etcd works", aside)
    shutil.rmtree(FOLDER, ignore_errors=True)
    _STAGED.rename(FOLDER)
    fsync(_ROOT)


def claim() -> None:
    """Record this process for stop_etcd(). The lock lasts until the process ends, also after it has become etcd."""
    descriptor = os.open(_PROCESS, os.O_WRONLY | os.O_CREAT, 0o600)
    os.write(descriptor, f"{os.getpid():10}".encode())  # always the same size, which works on a full disk
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    os.set_inheritable(descriptor, True)


def stop_etcd() -> None:
    """End the process of etcd.service, if there is one. Unlike systemctl, this works for the user etcd too."""
    with suppress(FileNotFoundError, ProcessLookupError), _PROCESS.open() as file:
        with suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return
        with os.fdopen(os.pidfd_open(int(file.read()))) as process:
            for number in (signal.SIGTERM, signal.SIGKILL):
                signal.pidfd_send_signal(process.fileno(), number)
                select.select([process], [], [], _STOP_S)


def write(path: Path, text: str) -> None:
    """Replace a file in FOLDER. After a power failure it has either the old content or the new content."""
    write_atomic(path, text, mode=0o644)  # root writes files that the user etcd reads; others cannot open the folder
    fsync(_ROOT)
