"""Copy backups to the site's S3 bucket or mounted path with rclone, and fetch them from there.

A backup is stored as CLUSTER/MACHINE/FILE. Each machine writes and deletes only in its own directory.
"""

from __future__ import annotations

import configparser
import json
import logging
import re
import shutil
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UsageError

from ..host.files import write_atomic
from ..host.identity import identity
from ..host.system import System, run
from . import backups, retention
from .retention import Backup

log = logging.getLogger(__name__)

TIMER = "nodebake-upload.timer"
_REMEDY = f"Read {paths.RUNBOOK}/set-up-a-backup-target.md"
# The timer tries again, so rclone need not hide an outage for long.
_OPTIONS = ("--quiet", "--retries=1", "--low-level-retries=3", "--contimeout=20s", "--timeout=2m")
_TRANSFER_S = 4 * 3600


@dataclass(frozen=True)
class Copy:
    """A backup at the target, with the machine that wrote it, and its size in bytes."""

    machine: str
    backup: Backup
    size: int

    @property
    def name(self) -> str:
        """The path below the cluster's directory."""
        return f"{self.machine}/{self.backup.name}"


@dataclass(frozen=True)
class _Result:
    """The result of the last upload. Status and metrics read it, so that they never wait for the target."""

    newest: str = ""  # file name of this machine's newest backup at the target
    problem: str = ""


def upload(system: System) -> Backup | None:
    """Upload the backups that the target lacks, and then delete expired copies. Return the newest backup.

    Raises:
        AgentError: The target cannot be used. Nothing is deleted unless all uploads have succeeded.
    """
    record = system.path(paths.UPLOAD_RESULT)
    with backups.workspace(record.parent):  # the timer may run at the same time as an administrator
        result = _last_result(system)
        try:
            newest = _upload(system)
            result = _Result(newest.name if newest else "")
        except AgentError as error:
            result = replace(result, problem=error.problem)
            raise
        finally:
            write_atomic(record, json.dumps(asdict(result)), mode=0o644)
    return newest


def _upload(system: System) -> Backup | None:
    machine = identity(system)
    folder = f"target:{machine.cluster}/{machine.node}"
    sizes = {copy.backup: copy.size for copy in listed(system) if copy.machine == machine.node}
    files = backups.written_here(system)
    for backup, file in sorted(files.items(), reverse=True):
        # An interrupted upload can leave a short copy. A longer copy stays, because the local file is damaged then.
        if sizes.get(backup, 0) < (size := file.stat().st_size):
            log.info("uploading %s (%.0f MB)", backup.name, size / 1e6)
            _rclone(system, "upload to", "copyto", str(file), f"{folder}/{backup.name}")
    for backup in sorted(retention.expired_copies(sizes, files)):
        log.info("deleting the expired copy %s", backup.name)
        _rclone(system, "delete from", "deletefile", f"{folder}/{backup.name}")
    return max(files, default=None)


def mount_point(system: System) -> str | None:
    """Return the target's path, or None if this machine uploads to S3 or has no target."""
    configuration = configparser.ConfigParser(interpolation=None)
    configuration.read(system.path(paths.BACKUP_TARGET), encoding="utf-8")
    location = configuration.get("target", "remote", fallback="")
    return str(Path(location)) if location.startswith("/") else None


def listed(system: System) -> list[Copy]:
    """Return the backups of all machines at the target, the oldest first, or raise AgentError."""
    if not system.exists(paths.BACKUP_TARGET):
        raise UsageError("this machine has no backup target", _REMEDY)
    location = mount_point(system)
    if location and not Path(location).is_mount():  # backups would stay on the boot disk unnoticed
        raise AgentError(f"cannot use the backup target: {location} is not mounted", _REMEDY)
    pattern = f"--include=/{identity(system).cluster}/*/*"
    listing = _rclone(system, "list", "lsf", "--recursive", "--files-only", "--format=sp", pattern, "target:")
    copies = [
        Copy(machine, backup, int(size))
        for size, machine, name in re.findall(r"^(\d+);[a-z0-9-]+/([a-z0-9.-]+)/(.+)$", listing, re.MULTILINE)
        if (backup := retention.parse_name(name))
    ]
    return sorted(copies, key=lambda copy: copy.backup.time)


def download(system: System, name: str, folder: Path) -> Path:
    """Download a backup into a directory and return the file, or raise AgentError. backups.opened() verifies it."""
    copy = next((copy for copy in listed(system) if copy.name == name), None)
    if copy is None:
        raise UsageError(f"the backup target has no {name}", "Choose a name from: sudo nodebake backup list")
    if copy.size > shutil.disk_usage(folder).free:
        raise AgentError(f"cannot download {name}: it does not fit into {folder}", "Change to another directory")
    file = folder / copy.backup.name
    log.info("downloading %s (%.0f MB)", name, copy.size / 1e6)
    _rclone(system, "download from", "copyto", f"target:{identity(system).cluster}/{name}", str(file))
    return file


def state(system: System, now: datetime) -> tuple[str, list[str]]:
    """Return a line about the target for `nodebake status`, and warnings."""
    result = _last_result(system)
    line = f"the newest upload is {result.newest}" if result.newest else "nothing uploaded yet"
    problem = result.problem
    last = last_time(system)
    if not problem and last and abs(now - last) > backups.OVERDUE:
        problem = f"this machine has uploaded no etcd backup since {last:%Y-%m-%d %H:%M} UTC"
    return line, [f"{problem}. To try again: sudo nodebake backup upload"] if problem else []


def last_time(system: System) -> datetime | None:
    """Return the time of the newest backup that this machine has uploaded, or else of its installation."""
    newest = retention.parse_name(_last_result(system).newest)
    return newest.time if newest else backups.installation_time(system)


def _last_result(system: System) -> _Result:
    try:
        return _Result(**json.loads(system.text(paths.UPLOAD_RESULT) or ""))
    except (ValueError, TypeError):
        return _Result()


def _rclone(system: System, action: str, *arguments: str) -> str:
    """Run rclone and return its output, or raise AgentError."""
    # Variables of root's shell could set a proxy, or any option of rclone.
    program = ["env", "-i", "HOME=/", str(system.path(f"{paths.PROGRAMS}/rclone"))]
    configuration = f"--config={system.path(paths.BACKUP_TARGET)}"
    result = run([*program, configuration, *_OPTIONS, *arguments], seconds=_TRANSFER_S, errors=True)
    if result.code != 0 or result.error:
        last_error = re.split(r"Failed to [^:]*: (?:last error was: )?(?:error in ListJSON: )?", result.text)[-1]
        reason = " ".join(re.findall("[!-~]+", last_error))[:400]  # the server's text reaches terminals
        raise AgentError(f"cannot {action} the backup target: {result.error or reason}", _REMEDY)
    return result.text
