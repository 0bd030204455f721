"""Copy backups to the site's S3 bucket or mounted path with rclone, and fetch them from there.

A backup is stored as CLUSTER/MACHINE/FILE. Each machine writes and deletes only in its own directory. The file
CLUSTER/installation names the one installation of the cluster that may write there.
"""

from __future__ import annotations

import configparser
import json
import logging
import re
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.typed_json import Reader, UnreadableRecord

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
_INSTALLATION = "installation"  # has the UID of the namespace kube-system
_MOVING = "moving to "  # replaces that UID while set_aside() works, followed by the directory's new name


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


def upload(system: System, further: Callable[[str, Path], None] | None = None) -> Backup | None:
    """Upload the backups that the target lacks, and then delete expired copies. Return the newest backup.

    Args:
        further: Uploads further files after the backups. Gets the installation, and a temporary directory.

    Raises:
        AgentError: The target cannot be used. Nothing is deleted unless all uploads have succeeded.
    """
    record = system.path(paths.UPLOAD_RESULT)
    with backups.workspace(record.parent) as workspace:  # the timer may run at the same time as an administrator
        result = _last_result(system)
        try:
            newest = _upload(system)
            result = _Result(newest.name if newest else "")
            if newest and further:
                further(backups.installation(backups.written_here(system)[newest]), workspace)
        except AgentError as error:
            result = replace(result, problem=error.problem)
            raise
        except OSError as error:
            result = replace(result, problem=f"cannot upload to the backup target: {error}")
            raise
        finally:
            write_atomic(record, json.dumps(asdict(result)), mode=0o644)
    return newest


def _upload(system: System) -> Backup | None:
    machine = identity(system)
    folder = f"target:{machine.cluster}/{machine.node}"
    sizes = {copy.backup: copy.size for copy in listed(system) if copy.machine == machine.node}
    files = {backup: file for backup, file in backups.written_here(system).items() if backups.installation(file)}
    if not files:
        return None
    installation = backups.installation(files[max(files)])
    require_own(system, installation)
    files = {backup: file for backup, file in files.items() if backups.installation(file) == installation}
    for backup, file in sorted(files.items(), reverse=True):
        # An interrupted upload can leave a short copy. A longer copy stays, because the local file is damaged then.
        if sizes.get(backup, 0) < (size := file.stat().st_size):
            log.info("uploading %s (%.0f MB)", backup.name, size / 1e6)
            rclone(system, "upload to", "copyto", str(file), f"{folder}/{backup.name}")
    for backup in sorted(retention.expired_copies(sizes, files)):
        log.info("deleting the expired copy %s", backup.name)
        rclone(system, "delete from", "deletefile", f"{folder}/{backup.name}")
    return max(files)


def require(system: System) -> None:
    """Raise UsageError unless this machine has a backup target."""
    if not _configuration(system).exists():
        raise UsageError("this machine has no backup target", _REMEDY)


def require_own(system: System, installation: str) -> None:
    """Raise AgentError if the target belongs to another installation. Otherwise mark it as that of this one.

    Machines that are installed again from their ISOs bootstrap an empty cluster with the same name and keys. Only the
    UID of kube-system differs, and a restore brings the earlier UID back.
    """
    cluster = identity(system).cluster
    if not find(system, _INSTALLATION):
        _write_owner(system, cluster, installation)
    owner = _owner(system)
    if owner.startswith(_MOVING):
        raise AgentError(
            "cannot write to the backup target: `nodebake backup start-over` has not finished",
            "If that command was interrupted, run it again on a control plane: sudo nodebake backup start-over",
        )
    if owner != installation:
        raise AgentError(
            "cannot write to the backup target: it has the backups of an earlier installation, from which the site can"
            " be restored with `sudo nodebake restore site`",
            "To keep this installation instead, run on a control plane: sudo nodebake backup start-over",
        )


def set_aside(system: System, now: datetime) -> str:
    """Rename the cluster's directory at the target, and return its new name.

    S3 moves one object at a time. Meanwhile no machine may write, and a repetition continues with the same name.
    """
    cluster = identity(system).cluster
    name = f"{cluster}.{now:%Y%m%d-%H%M%S}"
    if not find(system, "**"):
        return name
    owner = _owner(system) if find(system, _INSTALLATION) else ""
    if interrupted := re.fullmatch(rf"{_MOVING}({re.escape(cluster)}\.[0-9-]+)", owner):
        name = interrupted[1]
    else:
        if owner:
            _write_owner(system, name, owner)
        _write_owner(system, cluster, f"{_MOVING}{name}")
    rclone(system, "rename at", "move", f"--exclude=/{_INSTALLATION}", f"target:{cluster}", f"target:{name}")
    rclone(system, "delete from", "deletefile", f"target:{cluster}/{_INSTALLATION}")
    return name


def _owner(system: System) -> str:
    return rclone(system, "read from", "cat", f"target:{identity(system).cluster}/{_INSTALLATION}").strip()


def _write_owner(system: System, directory: str, owner: str) -> None:
    with tempfile.NamedTemporaryFile("w", buffering=1) as file:
        file.write(f"{owner}\n")
        rclone(system, "write to", "copyto", file.name, f"target:{directory}/{_INSTALLATION}")


def find(system: System, pattern: str) -> list[str]:
    """Return the paths of the files that match a pattern of rclone below the cluster's directory."""
    selection = f"--include=/{identity(system).cluster}/{pattern}"
    return rclone(system, "list", "lsf", "--recursive", "--files-only", selection, "target:").splitlines()


def settings(system: System) -> configparser.ConfigParser:
    """Return rclone's configuration, which is empty without a target. See protocol/rclone.py."""
    configuration = configparser.ConfigParser(interpolation=None)
    configuration.read(_configuration(system), encoding="utf-8")
    return configuration


def _configuration(system: System) -> Path:
    return system.path(paths.TYPED_BACKUP_TARGET if system.exists(paths.TYPED_BACKUP_TARGET) else paths.BACKUP_TARGET)


def mount_point(system: System) -> str | None:
    """Return the target's path, or None if this machine uploads to S3 or has no target."""
    location = settings(system).get("target", "remote", fallback="")
    return str(Path(location)) if location.startswith("/") else None


def listed(system: System) -> list[Copy]:
    """Return the backups of all machines at the target, the oldest first, or raise AgentError."""
    pattern = f"--include=/{identity(system).cluster}/*/*"
    listing = rclone(system, "list", "lsf", "--recursive", "--files-only", "--format=sp", pattern, "target:")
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
    rclone(system, "download from", "copyto", f"target:{identity(system).cluster}/{name}", str(file))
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


def rclone(system: System, action: str, *arguments: str) -> str:
    """Run rclone and return its output, or raise AgentError."""
    require(system)
    location = mount_point(system)
    if location and not Path(location).is_mount():  # backups would stay on the boot disk unnoticed
        raise AgentError(f"cannot use the backup target: {location} is not mounted", _REMEDY)
    # Variables of root's shell could set a proxy, or any option of rclone.
    program = ["env", "-i", "HOME=/", str(system.path(f"{paths.PROGRAMS}/rclone"))]
    configuration = f"--config={_configuration(system)}"
    result = run([*program, configuration, *_OPTIONS, *arguments], seconds=_TRANSFER_S, errors=True)
    if result.code != 0 or result.error:
        last_error = re.split(r"Failed to [^:]*: (?:last error was: )?(?:error in ListJSON: )?", result.text)[-1]
        reason = " ".join(re.findall("[!-~]+", last_error))[:400]  # the server's text reaches terminals
        raise AgentError(f"cannot {action} the backup target: {result.error or reason}", _REMEDY)
    return result.text
