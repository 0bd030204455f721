"""Copy the backups of etcd to the backup target, and fetch them from there.

A backup is stored as CLUSTER/MACHINE/FILE. Each machine writes and deletes only in its own directory.
"""

from __future__ import annotations

import json
import logging
import re
import shutil
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.typed_json import Reader, UnreadableRecord

from ..host import generations
from ..host.files import write_atomic
from ..host.identity import environment, identity
from ..host.system import System
from . import backup_target, backups, retention, target_owner
from .backup_target import Target
from .retention import Backup

log = logging.getLogger(__name__)

TIMER = "nodebake-upload.timer"
_PAIRED_PLAN = "paired-plan"  # has the sequence of the last plan after which the target got both the claims and etcd

Further = Callable[[Target, str, Path], None]  # gets the target, the installation, and a temporary directory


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


def upload(system: System, further: Further | None = None, *, may_wait: bool = False) -> Backup | None:
    """Upload the backups that the target lacks, and then delete expired copies. Return the newest uploaded backup.

    Args:
        further: Uploads further files after the backups.
        may_wait: Hold back the backups since an update's plan for a while, until complete_pair() has run.

    Raises:
        AgentError: The target cannot be used. Nothing is deleted unless all uploads have succeeded.
    """
    record = system.path(paths.UPLOAD_RESULT)
    with backups.workspace(record.parent) as workspace:  # the timer may run at the same time as an administrator
        result = _last_result(system)
        try:
            with backup_target.attached(system) as target:
                sizes = {copy.backup: copy.size for copy in _listed(target) if copy.machine == identity(system).node}
                files = _of_newest_installation(system)
                result = _result_for(sizes.keys() & files.keys())  # this may be another disk than the last time
                if not files:
                    return None
                installation = backups.installation(files[max(files)])
                target_owner.require_own(target, installation)
                held = _held_back(target, files, sizes.keys() & files.keys()) if may_wait else set()
                uploaded = {backup: file for backup, file in files.items() if backup not in held}
                _synchronize(target, uploaded, sizes)
                result = _result_for(uploaded)
                if further:
                    further(target, installation, workspace)
                return max(uploaded)
        except AgentError as error:
            result = replace(result, problem=error.problem)
            raise
        except OSError as error:
            result = replace(result, problem=f"cannot upload to the backup target: {error}")
            raise
        finally:
            write_atomic(record, json.dumps(asdict(result)), mode=0o644)


def complete_pair(system: System, plan: int, further: Further) -> None:
    """Back up etcd and upload the backup, once for each finished plan and target. Call this after copying the claims.

    The claims go first: with a newer etcd than its data, a restored site would skip the plan's migrations.

    Args:
        plan: ClusterTarget.completed_plan from before the copies.
        further: See upload().
    """
    if not plan:
        return
    with backup_target.attached(system) as target:
        if not _is_paired(target, plan):
            log.info("etcd is backed up in %s", backups.create(environment(system)))
            target.write(_PAIRED_PLAN, str(plan))  # if the upload fails, its timer repeats it without a new backup
            upload(system, further)


def _is_paired(target: Target, plan: int) -> bool:
    return target.read(_PAIRED_PLAN) == str(plan)


def _held_back(target: Target, local: Collection[Backup], present: Collection[Backup]) -> set[Backup]:
    """Return the backups that wait for the claims. None waits once the target's newest is two intervals old."""
    plan = generations.record(target.system).target
    if plan is None or plan.is_restored or not plan.sequence or not present:
        return set()
    if abs(datetime.now(UTC) - max(present).time) > 2 * backup_target.interval(target.system):
        return set()
    later = {backup for backup in local if backup not in present and not backup.precedes(plan.sequence)}
    if not later or _is_paired(target, plan.sequence):
        return set()
    log.info("%s waits until the claims are copied after the update", max(later).name)
    return later


def _of_newest_installation(system: System) -> dict[Backup, Path]:
    """Return backup -> file for the backups that have the same installation as this machine's newest one."""
    files = backups.written_here(system)
    installations = {backup: uid for backup, file in files.items() if (uid := backups.installation(file))}
    return {backup: files[backup] for backup, uid in installations.items() if uid == installations[max(installations)]}


def _result_for(present: Collection[Backup]) -> _Result:
    return _Result(max(present).name if present else "")


def _synchronize(target: Target, files: Mapping[Backup, Path], sizes: Mapping[Backup, int]) -> None:
    folder = identity(target.system).node
    for backup, file in sorted(files.items(), reverse=True):
        # An interrupted upload can leave a short copy. A longer copy stays, because the local file is damaged then.
        if sizes.get(backup, 0) < (size := file.stat().st_size):
            log.info("uploading %s (%.0f MB)", backup.name, size / 1e6)
            target.upload(file, f"{folder}/{backup.name}")
    expired = sorted(retention.expired_copies(sizes, files))
    for backup in expired:
        log.info("deleting the expired copy %s", backup.name)
    target.delete([f"{folder}/{backup.name}" for backup in expired])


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
        target.download(name, file)
    return file


def state(system: System, now: datetime) -> tuple[str, list[str]]:
    """Return a line about the target for `nodebake status`, and warnings."""
    result = _last_result(system)
    line = f"the newest upload is {result.newest}" if result.newest else "nothing uploaded yet"
    problem = result.problem
    if result.newest and backup_target.disk_lacks(system, f"{identity(system).node}/{result.newest}"):
        line = "nothing uploaded since this disk was attached"
        problem = problem or "the attached backup disk lacks this machine's newest etcd backup"
    last = last_time(system)
    if not problem and last and abs(now - last) > backups.max_age(system):
        problem = f"this machine has uploaded no etcd backup since {last:%Y-%m-%d %H:%M} UTC"
    return line, [f"{problem}. To try again: sudo nodebake backup upload"] if problem else []


def last_time(system: System) -> datetime | None:
    """Return the time of the newest backup that this machine has uploaded, or else of its installation."""
    return newest_time(system) or backups.installation_time(system)


def newest_time(system: System) -> datetime | None:
    """Return the time of the newest backup that this machine has uploaded, or None."""
    newest = retention.parse_name(_last_result(system).newest)
    return newest.time if newest else None


def _last_result(system: System) -> _Result:
    try:
        return system.load(paths.UPLOAD_RESULT, _RESULT) or _Result()
    except UnreadableRecord as error:
        return _Result(problem=error.problem)
