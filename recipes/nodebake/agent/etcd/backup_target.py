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
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.backups import intervals
from nodebake.protocol.errors import AgentError, UsageError

from ..host.identity import identity
from ..host.system import System
from . import watchdog

REMEDY = f"Read {paths.RUNBOOK}/back-up.md"
# The timer tries again, so rclone need not hide an outage for long.
_OPTIONS = ("--quiet", "--retries=1", "--low-level-retries=3", "--contimeout=20s", "--timeout=2m")
# With SSE-KMS, an ETag looks like an MD5 sum but is none, and rclone would delete each upload as corrupt. The server
# still refuses a damaged upload, because rclone sends the header Content-MD5 with each file.
# A bucket's own purge also deletes earlier versions, which protect against a stolen key, and which object lock keeps.
_BUCKET_OPTIONS = ("--ignore-checksum", "--disable=Purge")
# Without the second variable, rclone's terminal library builds a table at each start, which doubles a short run's time.
_VARIABLES = ("HOME=/", "TCELL_MINIMIZE=1")
_DISK_S = 120  # for one system call
_GLANCE_S = 2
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
        """Return rclone's name for a file, or for a directory if `name` is empty or ends with a slash.

        Without that slash, rclone asks the server, and a versioned bucket of SeaweedFS 4.18 calls a directory a file.
        """
        return f"target:{identity(self.system).cluster}/{name}"

    def command(self, *arguments: str) -> list[str]:
        """Return the whole command line of rclone."""
        # Variables of root's shell could set a proxy, or any option of rclone.
        program = ["env", "-i", *_VARIABLES, str(self.system.path(f"{paths.PROGRAMS}/rclone"))]
        options = [f"--config={_configuration(self.system)}", *_OPTIONS]
        if self.disk:
            return [*program, *options, f"--alias-remote={self.disk}", *arguments]
        bucket = settings(self.system)["target"]["remote"]  # the alias would drop the slash after a directory
        resolved = [f"{bucket}/{word.partition(':')[2]}" if word.startswith("target:") else word for word in arguments]
        return [*program, *options, *_BUCKET_OPTIONS, *resolved]

    def rclone(self, action: str, *arguments: str) -> str:
        """Run rclone and return its output, or raise AgentError with the text "cannot ACTION the backup target"."""
        return _run(action, self.command(*arguments))

    def upload(self, file: Path, name: str) -> None:
        """Store a file, even if the target has one with that name and size."""
        self.rclone("upload to", "copyto", "--ignore-times", str(file), self.path(name))
        if self.disk:  # which may be unplugged next
            _run("upload to", ["sync", f"{self.disk}/{identity(self.system).cluster}/{name}"])

    def download(self, name: str, file: Path) -> None:
        """Fetch a file, which the caller must verify."""
        self.rclone("download from", "copyto", "--ignore-times", self.path(name), str(file))

    def download_present(self, names: Iterable[str], folder: Path, *options: str) -> list[Path]:
        """Fetch the files that exist into an empty directory, with one run of rclone, and return their paths."""
        files = [f"{identity(self.system).cluster}/{name}" for name in names]
        selection = [f"--include=/{file}" for file in files]
        self.rclone("download from", "copy", *options, *selection, "target:", str(folder))
        return [folder / file for file in files if (folder / file).exists()]

    def read(self, name: str) -> str:
        """Return the text of a small file without its surrounding white space, or "" if the file is missing."""
        selection = f"--include=/{identity(self.system).cluster}/{name}"  # a missing file is then no error
        return self.rclone("read from", "cat", selection, "target:").strip()

    def write(self, name: str, line: str) -> None:
        """Store one line of text."""
        with tempfile.NamedTemporaryFile("w", buffering=1) as file:
            file.write(f"{line}\n")
            self.upload(Path(file.name), name)

    def delete(self, names: Collection[str]) -> None:
        """Delete files, in any order."""
        if names:
            with tempfile.NamedTemporaryFile("w", buffering=1) as file:
                file.writelines(f"{name}\n" for name in names)
                self.rclone("delete from", "delete", f"--files-from-raw={file.name}", self.path())

    def find(self, *patterns: str) -> list[str]:
        """Return the names of the files that match any of these patterns of rclone."""
        return list(self.sizes(*patterns))

    def sizes(self, *patterns: str) -> dict[str, int]:
        """Return name -> bytes for the files that match any of these patterns of rclone."""
        cluster = identity(self.system).cluster  # its directory may be missing
        selection = [f"--include=/{cluster}/{pattern}" for pattern in patterns]
        listing = self.rclone("list", "lsf", "--recursive", "--files-only", "--format=sp", *selection, "target:")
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
        try:
            usage = watchdog.call(partial(shutil.disk_usage, self.disk), _DISK_S)
        except OSError as error:
            raise AgentError(f"cannot use the backup target: {error}", REMEDY) from error
        return Space(usage.free, usage.total)


@contextmanager
def attached(system: System) -> Iterator[Target]:
    """Yield the target. Raise AgentError if this machine has none, or if its path is not mounted."""
    require(system)
    location = mount_point(system)
    if location is None:
        yield Target(system, None)
        return
    try:
        descriptor = watchdog.call(partial(_open_disk, location), _DISK_S)
    except OSError as error:
        raise AgentError(f"cannot use the backup target: {location}: {error.strerror or error}", REMEDY) from error
    if descriptor is None:
        raise AgentError(f"cannot use the backup target: {location} is not mounted", REMEDY)
    try:
        yield Target(system, Path(f"/proc/{os.getpid()}/fd/{descriptor}"))
    finally:
        os.close(descriptor)


def disk_lacks(system: System, name: str) -> bool:
    """Return True if a disk is mounted, and certainly lacks a file. This waits for two seconds at most."""

    def lacks(location: Path) -> bool:
        try:
            (location / identity(system).cluster / name).stat()
        except FileNotFoundError:
            return location.is_mount()
        return False

    if location := mount_point(system):
        with suppress(OSError):
            return watchdog.call(partial(lacks, Path(location)), _GLANCE_S)
    return False


def _run(action: str, command: list[str]) -> str:
    try:
        return watchdog.run(command)
    except OSError as error:
        last_error = re.split(r"Failed to [^:]*: (?:last error was: )?(?:error in ListJSON: )?", str(error))[-1]
        reason = " ".join(re.findall("[!-~]+", last_error))[:400]  # the server's text reaches terminals
        raise AgentError(f"cannot {action} the backup target: {reason}", REMEDY) from error


def _open_disk(location: str) -> int | None:
    """Return a descriptor, or None without a disk. A check before the opening would leave time for an unmount."""
    try:
        directory = os.open(location, os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError:
        return None
    try:
        return fcntl.fcntl(directory, fcntl.F_DUPFD_CLOEXEC, _LOWEST_DESCRIPTOR) if _is_top_of_disk(directory) else None
    finally:
        os.close(directory)


def _is_top_of_disk(directory: int) -> bool:
    return os.fstat(directory).st_dev != os.stat("..", dir_fd=directory).st_dev


def interval(system: System) -> timedelta:
    """Return the time between two backups that the cluster file sets."""
    try:
        return intervals.parse((system.text(paths.BACKUP_INTERVAL) or "").strip())
    except ValueError:
        return intervals.DEFAULT


def require(system: System) -> None:
    """Raise UsageError unless this machine has a backup target."""
    if not _configuration(system).exists():
        raise UsageError("this machine has no backup target", REMEDY)


def settings(system: System) -> configparser.ConfigParser:
    """Return rclone's configuration, which is empty without a target. See protocol/backups/rclone.py."""
    configuration = configparser.ConfigParser(interpolation=None)
    configuration.read(_configuration(system), encoding="utf-8")
    return configuration


def _configuration(system: System) -> Path:
    return system.path(paths.TYPED_BACKUP_TARGET if system.exists(paths.TYPED_BACKUP_TARGET) else paths.BACKUP_TARGET)


def mount_point(system: System) -> str | None:
    """Return the target's path, or None if this machine uploads to S3 or has no target."""
    location = settings(system).get("target", "remote", fallback="")
    return str(Path(location)) if location.startswith("/") else None
