"""Bring a clone of a directory up to date while pods may write to the directory.

Each update copies only the entries that have changed since the last update. If an update finds none, then the clone is
what the directory was at the beginning of that update, whoever may be writing.

On a volume that is a mount point, pods can reach the clone too. So no path with more than one part is ever opened.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol.errors import AgentError

from ...volumes import file_copy, scan
from ...volumes.scan import Scan

TOP = "data"  # in the home of a clone
_COPIED = (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK)  # a restore drops all other types
_CANNOT_SHARE = (errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL, errno.EXDEV)
_UNSETTLED = -1  # instead of a ctime: the next update copies the entry again


class _Replaced(Exception):
    """An entry was removed or replaced after it was listed. The next update finds the change."""


@dataclass(slots=True)
class _Entry:
    """An entry of the clone.

    Attributes:
        kind: Its type, such as stat.S_IFREG.
        inode: The inode of the original.
        ctime: The ctime that the original had before it was copied.
        children: The entries of a directory.
        is_linked: The file is a hard link to a file in the pool.
    """

    kind: int
    inode: int
    ctime: int = _UNSETTLED
    children: dict[str, _Entry] | None = None
    is_linked: bool = False


class Clone:
    """A clone, which is empty until the first update.

    Args:
        original: The directory to clone.
        excluded: Names at its top that are left out.
        home: An open, empty directory on the same file system.
        stack: Closes the clone's descriptors.

    Attributes:
        home: As above.
        path: The clone's top, by a name that nobody else can redirect.
        shares_data: True if the file system clones files without copying their data.
        changes: The number of entries that the last update has changed.
    """

    def __init__(self, original: Path, excluded: Collection[str], home: int, stack: ExitStack) -> None:
        self._original = original
        self._excluded = excluded
        self._top = stack.enter_context(scan.opened(_new_directory(home, TOP), home))
        self._pool = stack.enter_context(scan.opened(_new_directory(home, "pool"), home))  # files with several names
        self._entries: dict[str, _Entry] = {}
        self._pooled: dict[str, _Entry] = {}
        self._margin_ns = 0
        self._check: Callable[[], None] = lambda: None
        self.home = home
        self.path = Path(f"/proc/{os.getpid()}/fd/{self._top}")
        self.shares_data = _can_share(home)
        self.changes = 0

    def update(self, margin_s: float, check: Callable[[], None]) -> Scan:
        """Copy what has changed, and return the summary of the original.

        Args:
            margin_s: The next update copies again what has changed as recently as this. A write sets the ctime when it
                begins, so a recent write may not have ended.
            check: Is called often, and raises an error to end the update. Another update may follow.
        """
        self._margin_ns = int(margin_s * scan.SECOND_NS)
        self._check = check
        self.changes = 0
        with scan.opened(self._original) as source:
            summary = Scan(source)
            status = os.fstat(source)
            self._update_directory(source, self._top, "", self._entries, summary)
            file_copy.update_metadata(source, self._top, status)
        return summary

    def _update_directory(self, source: int, copy: int, path: str, known: dict[str, _Entry], summary: Scan) -> None:
        vanished = set(known)
        for name, status in scan.entries(source, path, () if path else self._excluded):
            self._check()
            summary.add(f"{path}/{name}", status)
            if summary.count > scan.MAX_FILES:
                raise AgentError(f"the volume has more than {scan.MAX_FILES} files")
            kind = stat.S_IFMT(status.st_mode)
            if kind not in _COPIED:
                continue
            vanished.discard(name)
            if name in known and (known[name].kind, known[name].inode) != (kind, status.st_ino):
                self._remove(copy, name, known.pop(name))
            entry = known.setdefault(name, _Entry(kind, status.st_ino))
            if kind == stat.S_IFDIR:
                self._update_subdirectory(source, copy, f"{path}/{name}", entry, status, summary)
            elif entry.ctime != status.st_ctime_ns:
                with self._copying(entry, status):
                    if kind == stat.S_IFLNK:
                        _copy_link(source, copy, name, status)
                    else:
                        self._update_file(source, copy, name, entry, status)
        for name in vanished:
            self._remove(copy, name, known.pop(name))

    @contextmanager
    def _copying(self, entry: _Entry, status: os.stat_result) -> Iterator[None]:
        """Record the copy of an entry. The next update repeats a copy that was interrupted, or is too recent."""
        self.changes += entry.ctime != status.st_ctime_ns
        is_recent = abs(time.time_ns() - status.st_ctime_ns) < self._margin_ns + scan.tick_ns(status.st_ctime_ns)
        entry.ctime = _UNSETTLED
        with suppress(_Replaced):
            yield
            if not is_recent:
                entry.ctime = status.st_ctime_ns

    def _update_subdirectory(
        self, source: int, copy: int, path: str, entry: _Entry, status: os.stat_result, summary: Scan
    ) -> None:
        name = path.rpartition("/")[2]
        if entry.children is None:
            _new_directory(copy, name)
            entry.children = {}
        changes_before = self.changes
        with self._copying(entry, status), scan.subdirectory(source, name) as inner, scan.opened(name, copy) as twin:
            if inner is not None:
                self._update_directory(inner, twin, path, entry.children, summary)
                if self.changes != changes_before:  # changes inside the copy have also changed its mtime
                    file_copy.update_metadata(inner, twin, status)

    def _update_file(self, source: int, copy: int, name: str, entry: _Entry, status: os.stat_result) -> None:
        original = scan.open_entry(source, name, stat.S_IFREG, os.O_RDONLY | os.O_NOATIME)
        if original is None:
            raise _Replaced
        try:
            if os.fstat(original).st_ino != status.st_ino:
                raise _Replaced
            if status.st_nlink > 1 or entry.is_linked:
                entry.is_linked = True
                self._link(original, copy, name, status)
            else:
                self._write(original, copy, name, status)
        finally:
            os.close(original)

    def _link(self, original: int, copy: int, name: str, status: os.stat_result) -> None:
        pooled_name = str(status.st_ino)
        pooled = self._pooled.setdefault(pooled_name, _Entry(stat.S_IFREG, status.st_ino))
        if pooled.ctime != status.st_ctime_ns:
            with self._copying(pooled, status):
                self._write(original, self._pool, pooled_name, status)
        _unlink(copy, name)
        os.link(pooled_name, name, src_dir_fd=self._pool, dst_dir_fd=copy, follow_symlinks=False)

    def _write(self, original: int, directory: int, name: str, status: os.stat_result) -> None:
        # A file that root has given to a pod's user must not become a setuid file while that user has it open.
        is_reusable = not status.st_mode & (stat.S_ISUID | stat.S_ISGID)
        file = scan.open_entry(directory, name, stat.S_IFREG, os.O_RDWR) if is_reusable else None
        if file is None:
            _unlink(directory, name)
            file = _new_file(directory, name)
        try:
            if self.shares_data:
                file_copy.share_data(original, file, status, self._check)
            else:
                file_copy.update_data(original, file, status.st_size, self._check)
            file_copy.update_metadata(original, file, status)
        finally:
            os.close(file)

    def _remove(self, directory: int, name: str, entry: _Entry) -> None:
        self.changes += 1
        if entry.children is None:
            _unlink(directory, name)
            return
        with scan.opened(name, directory) as inner:
            for child_name, child in entry.children.items():
                self._remove(inner, child_name, child)
        os.rmdir(name, dir_fd=directory)


def _copy_link(source: int, copy: int, name: str, status: os.stat_result) -> None:
    _unlink(copy, name)
    try:
        destination = os.readlink(name, dir_fd=source)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EINVAL):
            raise _Replaced from None
        raise
    os.symlink(destination, name, dir_fd=copy)
    os.chown(name, status.st_uid, status.st_gid, dir_fd=copy, follow_symlinks=False)
    os.utime(name, ns=(status.st_atime_ns, status.st_mtime_ns), dir_fd=copy, follow_symlinks=False)


def _can_share(directory: int) -> bool:
    with ExitStack() as stack:
        files = []
        for name in ("first", "second"):
            files.append(_new_file(directory, name))
            stack.callback(os.close, files[-1])
        try:
            file_copy.share_range(files[0], files[1], 0, 0)
        except OSError as error:
            if error.errno not in _CANNOT_SHARE:
                raise
            return False
    return True


def _new_directory(parent: int, name: str) -> str:
    os.mkdir(name, 0o700, dir_fd=parent)
    return name


def _new_file(parent: int, name: str) -> int:
    return os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)


def _unlink(parent: int, name: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=parent)
