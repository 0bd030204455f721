"""The directory of a local volume on this node: decide whether its data is gone, and keep pods from mounting it.

A volume that pods cannot mount is *held*. The kubelet binds the directory into a pod, and retries while that fails. So
an ordinary directory is held while it is missing, and a mount point while it is unbindable (mount_namespaces(7)).

Provisioned directories are created only once. But a volume in the cluster file has the same path on a new disk, or in a
new installation. Its directory is therefore held until a pod needs it, and released only if the claim was bound after
the hold began. An extended attribute then records the time of that binding, which reveals a restore of an earlier etcd.

A data disk can outlive the machine's installation. Its volumes are then *inherited*, and held until the claim with the
recorded binding needs them. Otherwise an empty cluster would run the ISO's old application on the site's data.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import IO
from urllib.parse import quote

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host import files
from ..host.system import System, run_checked

RESERVED = "lost+found"  # on a disk of its own, the only place beside the data that applications tolerate
EXISTING = "existing"  # for `nodebake restore --copy`: the data of an inherited volume
_MARK = "trusted.nodebake.bound"  # pods can neither read nor write this namespace
_HELD = "held"  # the mark of a mount point that must be held again after a reboot
_MAX_NAME = 255  # bytes in a file name


@dataclass(frozen=True)
class LocalVolume:
    """A bound PersistentVolume that is a directory on one node.

    Attributes:
        name: The name of the PersistentVolume.
        node: The name of the Node.
        path: The directory.
        bound_at: The time of the binding to its claim, in seconds since 1970.
        is_declared: The cluster file has this PersistentVolume. Other PersistentVolumes may share its directory.
    """

    name: str
    node: str
    path: str
    bound_at: int
    is_declared: bool = False

    @classmethod
    def of(cls, volume: Json) -> LocalVolume | None:
        """Return None for other kinds of volumes. They include hostPath, which the kubelet may create again, empty."""
        spec = volume.get("spec", {})
        terms = spec.get("nodeAffinity", {}).get("required", {}).get("nodeSelectorTerms", ())
        rules = [rule for term in terms for rule in term.get("matchExpressions", ()) if rule["operator"] == "In"]
        nodes = [node for rule in rules if rule["key"] == "kubernetes.io/hostname" for node in rule["values"]]
        if "local" not in spec or spec.get("volumeMode") == "Block" or len(nodes) != 1:
            return None
        bound_at = volume.get("status", {}).get("lastPhaseTransitionTime")
        seconds = int(datetime.fromisoformat(bound_at).timestamp()) if bound_at else 0
        is_declared = volume["metadata"].get("labels", {}).get("app.kubernetes.io/managed-by") == "nodebake"
        return cls(volume["metadata"]["name"], nodes[0], spec["local"]["path"], seconds, is_declared)


class BusyError(AgentError):
    """Another process is changing the directory."""


class Directory:
    """The directory of a volume, which may be missing.

    Attributes:
        path: The directory, without symbolic links.
        is_declared: True if the cluster file has the volume.
        is_mount: True if the directory is a mount point, which cannot be renamed.
        work: The directory for new and for replaced data, on the same file system.
        excluded: The names at the top of the directory that are not the application's data.
        content: The place of the data while the volume is held.
    """

    def __init__(self, system: System, path: str) -> None:
        self.path = system.path(path).resolve()
        self.is_declared = path in declared(system)
        self.is_mount = str(self.path) in _mount_points()
        self.work = self.path / RESERVED / "nodebake" if self.is_mount else work_beside(self.path)
        self.excluded: tuple[str, ...] = (RESERVED,) if self.is_mount else ()
        self.content = self.path if self.is_mount else self.work / "held"
        self._system = system
        self._state = system.path(paths.VOLUME_RUNTIME) / _file_name(path)
        self._new_since = self._state / "new-since"  # the monotonic clock, because the date may be wrong at boot
        self._known = system.path(paths.KNOWN_VOLUMES) / self._state.name

    @property
    def is_inherited(self) -> bool:
        """True if the data belongs to a claim from before this machine's installation, which has not come back."""
        return self.is_declared and not self._known.exists() and self._mark() not in ("", "0", _HELD)

    @property
    def was_held(self) -> bool:
        """True if a provisioned volume was ever held, as it is for each restore and each move."""
        return bool(self._mark())

    @contextmanager
    def locked(self, task: str = "restore", *, patience_s: float = 0) -> Iterator[None]:
        """Exclude other processes with the same task, or raise BusyError. Holding and releasing count as a restore."""
        deadline = time.monotonic() + patience_s
        self._state.mkdir(parents=True, exist_ok=True)
        with (self._state / ("lock" if task == "restore" else f"{task}-lock")).open("w") as lock:
            while not _try_lock(lock):
                if time.monotonic() >= deadline:
                    raise BusyError(f"another {task} of this volume is running", "Wait until it has ended")
                time.sleep(0.05)
            yield

    def is_lost(self, bound_at: int) -> bool:
        """Return whether the volume is held, or has the data of a later binding than this one."""
        if not self.path.exists() or self.is_inherited or (self.is_mount and self._new_since.exists()):
            return True
        mark = self._mark()
        return mark == _HELD or int(mark or 0) > bound_at

    def hold_if_new(self) -> None:
        """Hold a declared volume that may have lost its data. Run this before the kubelet starts."""
        # An update can bind a claim before this machine learns of the volume, which has had no data since the boot.
        checked = self._state / "checked"
        new_since = None if checked.exists() else self._system.text(paths.VOLUMES_WATCHED)
        checked.touch()
        if self.is_inherited:
            self.hide()
            return
        if self.is_mount and self._mark() == _HELD:
            self.hold()
            return
        if self.is_mount:
            is_new = not self._mark() and not self.entries(self.path)
            if is_new or self._new_since.exists():
                run_checked("mount", "--make-unbindable" if is_new else "--make-shared", str(self.path))
        else:
            is_new = not self.path.exists() and not self.content.exists()
        if not is_new:
            self._new_since.unlink(missing_ok=True)
            if self.is_mount and not self._mark():
                self._set_mark(self.path, "0")  # otherwise the disk would look new once its application has emptied it
        elif not self._new_since.exists():
            files.write_atomic(self._new_since, new_since or str(time.monotonic()))

    def adopt(self, bound_at: int) -> None:
        """Release an inherited volume if its data belongs to the claim with this binding."""
        if self.is_inherited and self._mark() == str(bound_at):
            self.release(bound_at)

    def review(self, bound_at: int, now: float) -> None:
        """Hold a lost volume. Release a new one if its claim is newer still, and so never had data.

        Args:
            bound_at: The time of the binding.
            now: The time of the API server.
        """
        if self.is_inherited:
            self.adopt(bound_at)
        elif not self._new_since.exists():
            if self.is_lost(bound_at):
                self.hold()
        elif bound_at >= now - (time.monotonic() - float(self._new_since.read_text())):
            self.path.mkdir(mode=0o755, parents=True, exist_ok=True)
            self.release(bound_at)

    def record(self, bound_at: int) -> None:
        """Record the binding of a claim that has got data which was there before."""
        if not self.is_lost(bound_at) and self._mark() != str(bound_at):
            self.release(bound_at)

    def hold(self) -> None:
        """Keep further pods from mounting the volume, also after a reboot. Pods that have mounted it keep it."""
        self.hide()  # first, because the disk may be read-only
        if self.is_mount:
            self._set_mark(self.path, _HELD)
        self._new_since.unlink(missing_ok=True)  # until the mark is set, only this file says that a new disk is lost
        self._take_over()  # adopt() must not release the remains of an interrupted restore

    def hide(self) -> None:
        """Keep further pods from mounting the volume, but leave it inherited. hold() is for all other volumes."""
        if self.is_mount:
            run_checked("mount", "--make-unbindable", str(self.path))
        elif self.path.is_dir():
            self.create_work()
            self.path.rename(self.content)
            files.fsync(self.path.parent)

    def release(self, bound_at: int) -> None:
        """Let pods mount the volume."""
        if self.is_mount or not self.content.exists():
            self._set_mark(self.path, str(bound_at))
        else:
            self._set_mark(self.content, str(bound_at))
            self.content.rename(self.path)
            files.fsync(self.path.parent)
        if self.is_mount:
            run_checked("mount", "--make-shared", str(self.path))
        self._new_since.unlink(missing_ok=True)
        self._take_over()

    def create_work(self) -> None:
        """Create `work`, which only root may enter."""
        without_links(self.work).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.work.mkdir(mode=0o700, exist_ok=True)

    def entries(self, directory: Path) -> list[Path]:
        """Return the entries of a directory that are the application's data."""
        return [entry for entry in directory.iterdir() if entry != self.work.parent] if directory.is_dir() else []

    def _take_over(self) -> None:
        if self.is_declared and not self._known.exists():
            files.write_atomic(self._known, "")

    def _mark(self) -> str:
        try:
            return os.getxattr(self.path if self.path.exists() else self.content, _MARK).decode()
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.ENOTSUP, errno.ENOENT):
                raise
            return ""

    def _set_mark(self, directory: Path, mark: str) -> None:
        try:
            os.setxattr(directory, _MARK, mark.encode())
        except OSError as error:
            if error.errno != errno.ENOTSUP:  # as on NFS, whose data does not get lost with this node
                raise
        files.fsync(directory)


def declared(system: System) -> list[str]:
    """Return the paths of this node's volumes in the cluster file."""
    return re.findall("RequiresMountsFor=(.+)", system.text(paths.DECLARED_VOLUMES) or "")


def work_beside(path: Path) -> Path:
    """Return Directory.work for a volume that is not a mount point."""
    return path.parent / ".nodebake" / path.name


def without_links(path: Path) -> Path:
    """Return the path. Raise AgentError if it leads through a symbolic link, which a pod may have left there."""
    if link := next((part for part in (*reversed(path.parents), path) if part.is_symlink()), None):
        raise AgentError(f"{link} is a symbolic link", "Remove the link, and run the command again")
    return path


@contextmanager
def pinned(directory: Path, *, create: bool = False) -> Iterator[Path]:
    """Yield a path that stays this directory. The pods of a mount point can replace it with a link at any time."""
    descriptor = os.open("/", os.O_PATH)
    try:
        for part in directory.parts[1:]:
            parent = descriptor
            if create:
                with suppress(FileExistsError):
                    os.mkdir(part, 0o700, dir_fd=parent)
            descriptor = os.open(part, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            os.close(parent)
        yield Path(f"/proc/{os.getpid()}/fd/{descriptor}")
    finally:
        os.close(descriptor)


def pods_with(volume: str) -> list[str]:
    """Return the UIDs of the pods into which the kubelet has mounted a PersistentVolume, even if they do not run."""
    pattern = re.compile(rf".*/pods/([^/]+)/volumes/kubernetes\.io~local-volume/{re.escape(volume)}")
    return sorted({match[1] for match in map(pattern.fullmatch, _mount_points()) if match})


def _try_lock(file: IO[str]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _file_name(path: str) -> str:
    """Return a file name that stands for a path. A tenant can give its claim a name that is almost too long."""
    name = quote(path, safe="")
    return name if len(name) <= _MAX_NAME else hashlib.sha256(name.encode()).hexdigest()


def _mount_points() -> list[str]:
    """Return all mount points. Path.is_mount() would miss a bind mount from the same file system."""
    lines = os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).split("\n")
    return [line.split(" ")[4] for line in lines if line]
