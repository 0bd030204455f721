"""Write, verify and open backups of etcd: snapshots that are compressed with gzip and encrypted with age.

Each control plane and each etcd machine makes its own backups, so none depends on another machine's disk. All use one
key from the secret store. Its public half is published nowhere, so nobody without the key can forge a backup either.
After `doit rekey backup-key`, the retired keys still open older backups.
"""

from __future__ import annotations

import fcntl
import filecmp
import gzip
import json
import logging
import os
import shutil
import subprocess
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated

from nodebake.protocol import paths
from nodebake.protocol.backups import intervals
from nodebake.protocol.typed_json import INLINE, Reader, UnreadableRecord

from ..host.files import rename_durably, write_atomic
from ..host.system import System
from . import backup_target, database, retention
from .client import API_SERVER, CLIENT, OWN_URL, Etcd, EtcdError, revision_of, run_tool
from .retention import Backup

log = logging.getLogger(__name__)

TIMER = "nodebake-backup.timer"
_SHARE = 0.1  # part of the file system that all backups may use together
_RESERVE = 1 << 30  # bytes that stay free


def create(environment: Mapping[str, str], *, is_before_update: bool = False) -> Path:
    """Write a backup, verify it by reading it again, and delete old backups. Return the new file.

    Args:
        environment: The variables of node.env.
        is_before_update: An update is about to start. Such a backup is kept longer.

    Raises:
        EtcdError: etcd does not answer, or the disk is full or faulty. No backup is deleted then.
    """
    credentials = API_SERVER if environment["ROLE"] == "control-plane" else CLIENT
    url, size, cluster_id = _source(Etcd(credentials), environment.get("APISERVER_ETCD_SERVERS", OWN_URL).split(","))
    with workspace(Path(paths.ETCD_BACKUPS)) as folder:
        snapshot = folder / "snapshot"
        encrypted = folder / "encrypted"
        copy = folder / "copy"
        missing_bytes = 3 * size + _RESERVE - shutil.disk_usage(folder).free
        if missing_bytes > 0:
            raise EtcdError(
                f"cannot back up etcd: {paths.ETCD_BACKUPS} needs {(missing_bytes >> 20) + 1} MiB more disk space",
                "Free some space, or mount a disk there",
            )
        log.info("copying a snapshot of etcd (%.0f MB) from %s", size / 1e6, url)
        tls = f"--cacert={credentials.authority}", f"--cert={credentials.certificate}", f"--key={credentials.key}"
        run_tool("etcdctl", f"--endpoints={url}", *tls, "snapshot", "save", snapshot)
        revision = revision_of(snapshot)  # also checks the snapshot
        log.info("encrypting and verifying the snapshot of etcd at revision %d", revision)
        _encrypt(snapshot, encrypted)
        _decrypt(encrypted, copy)
        if not filecmp.cmp(snapshot, copy, shallow=False):
            raise EtcdError(
                "cannot back up etcd: the file that was written differs from the snapshot",
                "Look for disk errors: dmesg",
            )
        system = System()
        now = datetime.now(UTC)
        backup = retention.next_backup(listed(system), now, cluster_id, is_before_update=is_before_update)
        file = Path(paths.ETCD_BACKUPS, backup.name)
        _write_description(file, database.inspect(snapshot), database.installation(snapshot))
        rename_durably(encrypted, file)
        prune(system, budget=_SHARE * shutil.disk_usage(folder).total)
    return file


@contextmanager
def opened(backup: Path) -> Iterator[Path]:
    """Decrypt a backup, and yield the snapshot.

    Raises:
        EtcdError: The file is not an intact backup of this cluster.
    """
    with workspace(Path(paths.ETCD_BACKUPS)) as folder:
        _decrypt(backup, folder / "snapshot")
        yield folder / "snapshot"


def has_current_key(backup: Path) -> bool:
    """Return whether a backup opens without a retired key."""
    return _decrypt_with(paths.ETCD_BACKUP_KEY, backup, Path(os.devnull))


def listed(system: System) -> dict[Backup, str]:
    """Return backup -> path for all backups on this machine. Files with other names are left out."""
    files = {}
    for path in system.glob(f"{paths.ETCD_BACKUPS}/*"):
        if backup := retention.parse_name(Path(path).name):
            files[backup] = path
    return files


def written_here(system: System) -> dict[Backup, Path]:
    """Return backup -> file, without the backups that an administrator has copied to this machine."""
    files = {backup: system.path(path) for backup, path in listed(system).items()}
    return {backup: file for backup, file in files.items() if _description(file).exists()}


@dataclass(frozen=True)
class _Description:
    """The file beside a backup that this machine has written. `installation` is the UID of kube-system, or ""."""

    contents: Annotated[database.Contents, INLINE]
    installation: str = ""


_DESCRIPTION = Reader(
    _Description,
    "the description of a backup",
    "The backup can still be restored. To have a backup that can be uploaded, run: sudo nodebake backup",
    required=("revision", "cluster", "kubernetes", "keys"),
)


def contents(backup: Path) -> database.Contents:
    """Return what a backup contains, without decrypting it. The revision of a copied backup is unknown."""
    return _read_description(backup).contents


def installation(backup: Path) -> str:
    """Return the UID of kube-system in a backup that this machine has written, or "" if that UID is unknown."""
    return _read_description(backup).installation


def _write_description(backup: Path, contents: database.Contents, installation: str) -> None:
    write_atomic(_description(backup), json.dumps({**asdict(contents), "installation": installation}), mode=0o644)


def _read_description(backup: Path) -> _Description:
    """Return unknown values if the file is unreadable, which must neither hide this backup nor stop other backups."""
    try:
        description = _DESCRIPTION.read(_description(backup))
    except (OSError, UnreadableRecord) as error:
        log.warning("%s: %s", backup.name, error)
        description = None
    return description or _Description(database.Contents())


def _description(backup: Path) -> Path:
    return backup.with_name(f".{backup.name}.json")


def prune(system: System, *, budget: float) -> None:
    """Delete the backups that are no longer needed. Files with other names stay.

    Args:
        system: This machine.
        budget: Bytes that all backups may have together.
    """
    files = {backup: system.path(path) for backup, path in listed(system).items()}
    sizes = {backup: file.stat().st_size for backup, file in files.items()}
    for backup in files.keys() - retention.retained(sizes, budget):
        log.debug("deleting the old backup %s", files[backup])
        files[backup].unlink()
        _description(files[backup]).unlink(missing_ok=True)


def state(system: System, now: datetime) -> tuple[str, list[str]]:
    """Return a line about this machine's backups for `nodebake status`, and warnings."""
    files = listed(system)
    line = f"{len(files)} on this machine, the newest is {files[max(files)]}" if files else "none yet"
    last = last_time(system)
    if last and abs(now - last) > max_age(system):  # a time in the future would otherwise hide failures until that time
        overdue = f"this machine has written no etcd backup since {last:%Y-%m-%d %H:%M} UTC"
        return line, [f"{overdue}. To write one, or to see why that fails: sudo nodebake backup"]
    return line, []


def max_age(system: System) -> timedelta:
    """Return the age above which this machine's newest backup is overdue."""
    return intervals.max_age(backup_target.interval(system))


def last_time(system: System) -> datetime | None:
    """Return the time of this machine's newest backup, or else of its installation. None if it has neither."""
    if files := listed(system):
        return max(files).time
    return installation_time(system)


def installation_time(system: System) -> datetime | None:
    """Return the time of this machine's installation, or None if it is not installed."""
    try:
        return datetime.fromtimestamp(system.path(paths.INSTALLED).stat().st_mtime, UTC)
    except OSError:
        return None


def _source(etcd: Etcd, urls: list[str]) -> tuple[str, int, int]:
    """Return the URL of a member with current data, the bytes of its database, and the ID of its cluster."""
    for url in urls:
        with suppress(EtcdError):
            etcd.call("kv/range", {"key": "AA=="}, url=url)  # needs a majority
            status = etcd.call("maintenance/status", {}, url=url)
            if "CORRUPT" not in str(status.get("errors")):
                return url, int(status["dbSize"]), int(status["header"]["cluster_id"])
    raise EtcdError(
        "cannot back up etcd: etcd does not answer, has no majority, or has found corrupt data",
        "To see why: sudo nodebake status",
    )


@contextmanager
def workspace(parent: Path) -> Iterator[Path]:
    """Wait for other programs that work in `parent`, and yield an empty folder there that only this user can open."""
    folder = parent / ".work"
    lock = parent / ".lock"
    parent.mkdir(mode=0o755, exist_ok=True)
    lock.touch(0o600)
    with lock.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(mode=0o700)
        try:
            yield folder
        finally:
            shutil.rmtree(folder)


def _encrypt(source: Path, target: Path) -> None:
    target.touch(0o600)
    with (
        source.open("rb") as plain,
        subprocess.Popen(
            [paths.PROGRAMS / "age", "--encrypt", "-i", paths.ETCD_BACKUP_KEY, "-o", target], stdin=subprocess.PIPE
        ) as age,
        gzip.GzipFile("", "wb", 1, age.stdin) as compressed,
    ):
        shutil.copyfileobj(plain, compressed)


def _decrypt(source: Path, target: Path) -> None:
    """Decrypt and decompress with the current key, or else with a retired key."""
    if _decrypt_with(paths.ETCD_BACKUP_KEY, source, target):
        return
    if not _decrypt_with(paths.RETIRED_BACKUP_KEYS, source, target):
        raise EtcdError(
            f"cannot open the backup {source}: the file is damaged, is not a backup of this cluster,"
            " or has a newer backup key than this machine",
            f"Use another backup. Each control plane has its own in {paths.ETCD_BACKUPS}."
            " For a newer key, install the newest update bundle first: sudo nodebake apply BUNDLE",
        )
    log.warning("the backup %s has a retired key. If that key was stolen, the thief may have written the file", source)


def _decrypt_with(keys: str, source: Path, target: Path) -> bool:
    """Return whether a file of keys opens the backup. age authenticates each part before it writes the part."""
    command = [str(paths.PROGRAMS / "age"), "--decrypt", "-i", keys]
    with (
        source.open("rb") as encrypted,
        target.open("wb") as plain,
        subprocess.Popen(command, stdin=encrypted, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as age,
        suppress(EOFError, gzip.BadGzipFile, zlib.error),
    ):
        shutil.copyfileobj(gzip.GzipFile("", "rb", fileobj=age.stdout), plain)
        return age.wait() == 0
    return False
