"""Cache downloaded and built files by their SHA-256."""

import contextlib
import errno
import functools
import hashlib
import hmac
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from nodebake.builder.sources import cache_key
from nodebake.builder.util import atomic
from nodebake.builder.util.atomic import check_space, disk_errors, fsync
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.filecopy import CHUNK
from nodebake.builder.util.hashing import hash_file, known_sha256, remember, sha256_of, shows_changes, stat_key

STALE = 2 * 86400.0  # seconds; older temporary files belong to runs that were killed
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class Cache:
    """A directory of files that are named by their SHA-256: root/sha256/<hex>.

    Files are moved into place only when they are complete.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self._cleaned = False

    def path(self, sha256: str) -> Path:
        return self.root / "sha256" / sha256

    def find(self, sha256: str) -> Path | None:
        """Return the path of a file, or None if the cache does not have it.

        The file is checked with digest_of(). A damaged file is moved to root/rejected, and the result is None.
        """
        if not re.fullmatch("[0-9a-f]{64}", sha256):  # a path in a lock file would have any file moved as damaged
            return None
        path = self.path(sha256)
        try:
            if self.digest_of(path) == sha256:
                return path
            self.reject(path, f"{sha256}.damaged")
        except FileNotFoundError:
            pass
        return None

    def digest_of(self, path: Path) -> str:
        """Return the SHA-256 (hex) of a file in the cache or elsewhere, without reading a large file in each run.

        A note with a MAC keeps the digest while the file is unchanged. The note ends with the day (UTC) and with a
        reboot, because neither a failing disk nor another operating system updates the file's change time.
        """
        with path.open("rb") as file:
            stat = os.fstat(file.fileno())  # not of the path, which a writer of the cache could point elsewhere
            if stat.st_size < CHUNK or known_sha256(stat) or not (shows_changes(file.fileno()) and _BOOT_ID.exists()):
                return sha256_of(path)
            note = self.root / "digests" / self.mac(stat.st_dev, stat.st_ino)
            state = [stat_key(stat), _BOOT_ID.read_text(), time.time() // 86400]
            if (sha256 := self._read_note(note, state)) is None:
                sha256 = hashlib.file_digest(file, "sha256").hexdigest()
                with contextlib.suppress(OSError, BakeError):  # the cache may be read-only
                    self._write_note(note, state, sha256)
        remember(stat, sha256)
        return sha256

    def add(self, temp: Path, sha256: str) -> Path:
        """Move a file into the cache, and return its new path. The cache may already have the same file.

        Args:
            temp: The complete file. It does not exist afterwards.
            sha256: The digest (hex) that the caller has just computed from the file.
        """
        path = self.path(sha256)
        path.parent.mkdir(parents=True, exist_ok=True)
        temp.chmod(0o644)
        fsync(temp)
        try:
            temp.replace(path)
        except OSError as error:
            if error.errno != errno.EXDEV:  # also between two mounts of one file system, as in a container
                raise
            with self.temporary() as copy:
                shutil.copyfile(temp, copy)
                temp.unlink()
                return self.add(copy, hash_file(copy))
        fsync(path.parent)
        remember(path.stat(), sha256)
        return path

    def store(self, chunks: Iterable[bytes]) -> Path:
        """Write a file into the cache, and return its path. The file is hashed while it is written."""
        digest = hashlib.sha256()
        with self.temporary() as temp:
            with temp.open("wb") as out:
                for chunk in chunks:
                    digest.update(chunk)
                    out.write(chunk)
            return self.find(digest.hexdigest()) or self.add(temp, digest.hexdigest())

    @functools.cached_property
    def key_file(self) -> Path:
        """The file with the secret of mac()."""
        return cache_key.path_for(self.root)

    def mac(self, *values: object) -> str:
        """Return an HMAC-SHA-256 (hex) of JSON values, which other writers of the cache cannot compute."""
        return hmac.new(cache_key.load(self.key_file), json.dumps(values).encode(), "sha256").hexdigest()

    def derived(self, inputs: object, build: Callable[[], Path]) -> Path:
        """Return the file that this user has made from the same inputs. Build it if it is missing or damaged.

        A note with a MAC names that file, so neither a lock file nor a writer of the cache can name another one.
        Concurrent builds need no lock, because they write the same bytes.

        Args:
            inputs: Everything that decides the file's bytes, as a JSON value.
            build: Adds the file to the cache, and returns its path.
        """
        path = self.find_derived(inputs)
        if path is None:
            path = build()
            self.note_derived(inputs, path.name)
        return path

    def find_derived(self, inputs: object) -> Path | None:
        """Return the file that note_derived() has recorded for this user, or None. See derived()."""
        sha256 = self._read_note(self.root / "derived" / self.mac(inputs), inputs)
        return self.find(sha256) if sha256 else None

    def note_derived(self, inputs: object, sha256: str) -> None:
        self._write_note(self.root / "derived" / self.mac(inputs), inputs, sha256)

    def _read_note(self, note: Path, subject: object) -> str | None:
        """Return the digest that this user has noted for a JSON value, or None."""
        sha256, _, mac = (note.read_text("ascii", "ignore") if note.exists() else "").partition(" ")
        return sha256 if hmac.compare_digest(mac, self.mac(subject, sha256)) else None

    def _write_note(self, note: Path, subject: object, sha256: str) -> None:
        atomic.write(note, f"{sha256} {self.mac(subject, sha256)}".encode())

    def reject(self, path: Path, name: str) -> Path:
        """Move a damaged or wrong file to root/rejected, where the operator can examine it. Return its new path."""
        rejected = self.root / "rejected" / name
        rejected.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileNotFoundError):  # another process was faster
            path.replace(rejected)
        return rejected

    @contextlib.contextmanager
    def temporary(self) -> Iterator[Path]:
        """Create an empty file on the file system of the cache. It is removed at the end unless it was moved.

        Raises:
            BakeError: The disk is full or not writable.
        """
        handle, name = tempfile.mkstemp(dir=self._temporary_root())
        os.close(handle)
        path = Path(name)
        try:
            with disk_errors(self.root):
                yield path
        finally:
            path.unlink(missing_ok=True)

    @contextlib.contextmanager
    def temporary_folder(self) -> Iterator[Path]:
        """Create an empty directory on the file system of the cache. It is removed at the end.

        Raises:
            BakeError: The disk is full or not writable.
        """
        with disk_errors(self.root), tempfile.TemporaryDirectory(dir=self._temporary_root()) as name:
            try:
                yield Path(name)
            except Exception:
                check_space(self.root)  # before the removal of the directory frees space
                raise

    def _temporary_root(self) -> Path:
        folder = self.root / "temp"
        folder.mkdir(parents=True, exist_ok=True)
        if not self._cleaned and not folder.is_symlink():  # a link may lead to a directory with other files
            self._cleaned = True
            _remove_stale(folder)
        return folder


def _remove_stale(folder: Path) -> None:
    """Remove the temporary files of killed runs."""
    for path in folder.iterdir():
        with contextlib.suppress(OSError):
            if time.time() - path.lstat().st_mtime <= STALE:
                continue
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
