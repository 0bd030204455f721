"""Reach the site's backup target, an S3 bucket or a mounted path, with rclone.

A disk can be unmounted or swapped at any moment. So a Target keeps the disk's top directory open, and all programs get
paths through that descriptor. They then write to that disk or fail, and never to what lies below the mount point.
"""

from __future__ import annotations

import configparser
import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UsageError

from ..host.identity import identity
from ..host.system import System, run

REMEDY = f"Read {paths.RUNBOOK}/set-up-a-backup-target.md"
# The timer tries again, so rclone need not hide an outage for long.
_OPTIONS = ("--quiet", "--retries=1", "--low-level-retries=3", "--contimeout=20s", "--timeout=2m")
_TRANSFER_S = 4 * 3600
# Other files get lower numbers. So the path of a closed Target never leads to a directory of the boot disk.
_LOWEST_DESCRIPTOR = 900


class Space(NamedTuple):
    """The bytes of a disk."""

    free: int
    total: int


@dataclass(frozen=True)
class Target:
    """The result of attached(). All names are paths below the cluster's directory.

    Attributes:
        system: This machine.
        disk: The path of the open disk, or None for a bucket.
    """

    system: System
    disk: Path | None

    def path(self, name: str = "") -> str:
        """Return rclone's name for a file or a directory."""
        return f"target:{Path(identity(self.system).cluster, name)}"

    def command(self, *arguments: str) -> list[str]:
        """Return the whole command line of rclone."""
        # Variables of root's shell could set a proxy, or any option of rclone.
        program = ["env", "-i", "HOME=/", str(self.system.path(f"{paths.PROGRAMS}/rclone"))]
        location = [f"--alias-remote={self.disk}"] if self.disk else []
        return [*program, f"--config={_configuration(self.system)}", *location, *_OPTIONS, *arguments]

    def rclone(self, action: str, *arguments: str) -> str:
        """Run rclone and return its output, or raise AgentError with the text "cannot ACTION the backup target"."""
        result = run(self.command(*arguments), seconds=_TRANSFER_S, errors=True)
        if result.code != 0 or result.error:
            last_error = re.split(r"Failed to [^:]*: (?:last error was: )?(?:error in ListJSON: )?", result.text)[-1]
            reason = " ".join(re.findall("[!-~]+", last_error))[:400]  # the server's text reaches terminals
            raise AgentError(f"cannot {action} the backup target: {result.error or reason}", REMEDY)
        return result.text

    def find(self, pattern: str) -> list[str]:
        """Return the names of the files that match a pattern of rclone."""
        return list(self.sizes(pattern))

    def sizes(self, pattern: str) -> dict[str, int]:
        """Return name -> bytes for the files that match a pattern of rclone."""
        selection = f"--include=/{identity(self.system).cluster}/{pattern}"  # the cluster's directory may be missing
        listing = self.rclone("list", "lsf", "--recursive", "--files-only", "--format=sp", selection, "target:")
        return {name: int(size) for size, name in re.findall(r"^(\d+);[^/\n]+/(.+)$", listing, re.MULTILINE)}

    def restic_variables(self, name: str) -> dict[str, str]:
        """Return the variables with which restic finds the repository in a directory."""
        directory = f"{identity(self.system).cluster}/{name}"
        if self.disk:
            return {"RESTIC_REPOSITORY": f"{self.disk}/{directory}"}
        configuration = settings(self.system)
        bucket = configuration["s3"]
        prefix = configuration["target"]["remote"].removeprefix("s3:")
        return {
            "RESTIC_REPOSITORY": f"s3:{bucket['endpoint']}/{prefix}/{directory}",
            "AWS_ACCESS_KEY_ID": bucket["access_key_id"],
            "AWS_SECRET_ACCESS_KEY": bucket["secret_access_key"],
            "AWS_DEFAULT_REGION": bucket["region"],
        }

    def space(self) -> Space | None:
        """Return the size of the disk, or None for a bucket."""
        if self.disk is None:
            return None
        usage = shutil.disk_usage(self.disk)
        return Space(usage.free, usage.total)


@contextmanager
def attached(system: System) -> Iterator[Target]:
    """Yield the target. Raise AgentError if this machine has none, or if its path is not mounted."""
    require(system)
    location = mount_point(system)
    if location is None:
        yield Target(system, None)
        return
    descriptor = _open_disk(location)
    try:
        yield Target(system, Path(f"/proc/{os.getpid()}/fd/{descriptor}"))
    finally:
        os.close(descriptor)


def _open_disk(location: str) -> int:
    """Return a descriptor. The check follows the opening, because the disk could be unmounted between the two."""
    not_mounted = AgentError(f"cannot use the backup target: {location} is not mounted", REMEDY)
    try:
        directory = os.open(location, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if not _is_top_of_disk(directory):
                raise not_mounted
            return fcntl.fcntl(directory, fcntl.F_DUPFD_CLOEXEC, _LOWEST_DESCRIPTOR)
        finally:
            os.close(directory)
    except FileNotFoundError:
        raise not_mounted from None
    except OSError as error:
        raise AgentError(f"cannot use the backup target: {location}: {error.strerror}", REMEDY) from error


def _is_top_of_disk(directory: int) -> bool:
    return os.fstat(directory).st_dev != os.stat("..", dir_fd=directory).st_dev


def require(system: System) -> None:
    """Raise UsageError unless this machine has a backup target."""
    if not _configuration(system).exists():
        raise UsageError("this machine has no backup target", REMEDY)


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
