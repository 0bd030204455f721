"""Copy the backups of etcd to the backup target, and fetch them from there.

A backup is stored as CLUSTER/MACHINE/FILE. Each machine writes and deletes only in its own directory.
"""

from __future__ import annotations

import json
import logging
import re
import shutil
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.typed_json import Reader, UnreadableRecord

from ..host.files import write_atomic
from ..host.identity import identity
from ..host.system import System
from . import backup_target, backups, retention, target_owner
from .backup_target import Target
from .retention import Backup

log = logging.getLogger(__name__)

TIMER = "nodebake-upload.timer"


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


_RESULT = Reader(_Result, paths.UPLOAD_RESULT, "The next upload replaces the file")


def upload(system: System, further: Callable[[Target, str, Path], None] | None = None) -> Backup | None:
    """Upload the backups that the target lacks, and then delete expired copies. Return the newest backup.

    Args:
        further: Uploads further files after the backups. Gets the target, the installation, and a temporary directory.

    Raises:
        AgentError: The target cannot be used. Nothing is deleted unless all uploads have succeeded.
    """
    record = system.path(paths.UPLOAD_RESULT)
    with backups.workspace(record.parent) as workspace:  # the timer may run at the same time as an administrator
        result = _last_result(system)
        try:
            with backup_target.attached(system) as target:
                newest = _upload(target)
                result = _Result(newest.name if newest else "")
                if newest and further:
                    further(target, backups.installation(backups.written_here(system)[newest]), workspace)
        except AgentError as error:
            result = replace(result, problem=error.problem)
            raise
        except OSError as error:
            result = replace(result, problem=f"cannot upload to the backup target: {error}")
            raise
        finally:
            write_atomic(record, json.dumps(asdict(result)), mode=0o644)
    return newest


def _upload(target: Target) -> Backup | None:
    system = target.system
    machine = identity(system)
    folder = target.path(machine.node)
    sizes = {copy.backup: copy.size for copy in _listed(target) if copy.machine == machine.node}
    files = {backup: file for backup, file in backups.written_here(system).items() if backups.installation(file)}
    if not files:
        return None
    installation = backups.installation(files[max(files)])
    target_owner.require_own(target, installation)
    files = {backup: file for backup, file in files.items() if backups.installation(file) == installation}
    for backup, file in sorted(files.items(), reverse=True):
        # An interrupted upload can leave a short copy. A longer copy stays, because the local file is damaged then.
        if sizes.get(backup, 0) < (size := file.stat().st_size):
            log.info("uploading %s (%.0f MB)", backup.name, size / 1e6)
            target.rclone("upload to", "copyto", str(file), f"{folder}/{backup.name}")
    for backup in sorted(retention.expired_copies(sizes, files)):
        log.info("deleting the expired copy %s", backup.name)
        target.rclone("delete from", "deletefile", f"{folder}/{backup.name}")
    return max(files)


def listed(system: System) -> list[Copy]:
    """Return the backups of all machines at the target, the oldest first, or raise AgentError."""
    with backup_target.attached(system) as target:
        return _listed(target)


def _listed(target: Target) -> list[Copy]:
    copies = []
    for path, size in target.sizes("*/etcd-*").items():
        machine, _, name = path.partition("/")
        if re.fullmatch(r"[a-z0-9.-]+", machine) and (backup := retention.parse_name(name)):
            copies.append(Copy(machine, backup, size))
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
    with backup_target.attached(system) as target:
        target.rclone("download from", "copyto", target.path(name), str(file))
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
        return system.load(paths.UPLOAD_RESULT, _RESULT) or _Result()
    except UnreadableRecord as error:
        return _Result(problem=error.problem)
