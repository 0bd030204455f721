"""Turn a directory into a tar stream, and an untrusted tar stream into a new directory."""

from __future__ import annotations

import os
import stat
import tarfile
from contextlib import closing
from pathlib import Path
from typing import IO, cast
from urllib.parse import unquote

from nodebake.protocol import untrusted
from nodebake.protocol.errors import AgentError

from ..host.system import run_checked
from .program import Program

CHUNK_BYTES = 1 << 20
_ZEROS = bytes(CHUNK_BYTES)
_RESERVE_BYTES = 1 << 30  # volumes may share their disk with etcd
_SET_ID = stat.S_ISUID | stat.S_ISGID
ATTRIBUTES = ("user.", "system.posix_acl_")  # an unprivileged pod can set these; others grant rights or hold our marks
_ATTRIBUTE_KEYWORD = "SCHILY.xattr."  # in a pax header, as GNU tar 1.27 and later write it


def pack_command(directory: Path) -> list[str]:
    """Return the command that writes a directory to standard output.

    GNU tar opens each entry relative to its open parent, and with O_NOFOLLOW. So a pod cannot make it leave the
    directory, even by replacing an entry with a link meanwhile. Exit code 1 means only that files have changed.
    """
    options = ["--format=pax", "--numeric-owner", "--one-file-system", "--blocking-factor=128", "--warning=none"]
    options += ["--xattrs", *(f"--xattrs-include={prefix}*" for prefix in ATTRIBUTES)]
    return ["tar", "--create", "--file=-", *options, f"--directory={directory}", "."]


def usable_bytes(directory: Path) -> int:
    """Return the free space without a reserve, which is a twentieth of a small disk. Inodes have a reserve too."""
    disk = os.statvfs(directory)
    if disk.f_favail < min(10_000, disk.f_files // 20):
        return 0
    return max(0, disk.f_bavail * disk.f_frsize - min(_RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 20))


def require_room(directory: Path, size: int) -> None:
    """Raise AgentError unless a restore may write `size` more bytes."""
    if size >= usable_bytes(directory):
        raise AgentError("the disk has not enough free space", "Free space on the node, and run the command again")


def used_bytes(directory: Path) -> int:
    """Return the space that deleting a directory would free."""
    # On overlayfs, files have another device than their directory, so --one-file-system would skip them.
    return int(run_checked("du", "--summarize", "--block-size=1", str(directory)).split()[0])


def disarm(directory: Path) -> list[str]:
    """Remove from a restored snapshot what unpack() would not create, and return the names of the deleted entries."""
    special = ["-type", "b,c,p,s", "-printf", "%P\\0", "-delete"]
    files = ["-type", "f", "-perm", "/6000", "-exec", "chmod", "ug-s", "{}", "+"]
    directories = ["-type", "d", "-perm", "/4000", "-exec", "chmod", "u-s", "{}", "+"]  # fsGroup needs their setgid bit
    with closing(Program(["find", str(directory), *special, "-o", *files, "-o", *directories])) as find:
        names = find.output.read(CHUNK_BYTES).decode(errors="replace").split("\0")[:-1]
        while find.output.read(CHUNK_BYTES):
            pass
        if find.wait():
            raise AgentError(f"cannot check the restored files: {find.last_errors()}")
    return names


def unpack(stream: IO[bytes], end_mark: bytes, destination: Path) -> list[str]:
    """Unpack an archive with owners, modes, times and attributes. No other process may write to the destination.

    Symbolic links are created last, so no entry is ever written through a link. tarfile's own filters resolve links
    instead, and have been bypassed (CVE-2025-4517). A link may point anywhere, like one that a pod has created.

    Args:
        stream: An uncompressed tar archive, followed by `end_mark`.
        end_mark: The sender's confirmation that it could read the whole archive.
        destination: An empty directory. If it is missing, it gets the owner of the first entry.

    Returns:
        The names that were left out: devices, named pipes, names and hard links that lead out of the destination,
        and attributes that the file system refuses.

    Raises:
        AgentError: The archive is incomplete or invalid, or does not fit on the disk.
    """
    source = _Source(stream)
    writer = _Writer(destination)
    try:
        with tarfile.open(fileobj=cast(IO[bytes], source), mode="r:", tarinfo=untrusted.Member) as archive:
            while member := archive.next():
                archive.members.clear()  # type: ignore[attr-defined]  # a volume may have millions of files
                writer.add(member, source)
        if source.last_read != bytes(tarfile.BLOCKSIZE):  # tarfile takes a damaged header for the end
            raise tarfile.ReadError("invalid header")
        if not source.ends_with(end_mark):
            raise tarfile.ReadError("the transfer has not finished")
        writer.finish()
    except (tarfile.TarError, untrusted.InvalidArchive, ValueError, OverflowError, RecursionError) as error:
        raise AgentError(f"the archive is incomplete or damaged ({error})") from error
    run_checked("sync", "--file-system", str(destination))
    return writer.left_out


class _Source:
    """A pipe in which tarfile can seek forwards."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._position = 0
        self.last_read = b""

    def read(self, size: int) -> bytes:
        self.last_read = self._stream.read(size)
        if len(self.last_read) != size:
            raise tarfile.ReadError("unexpected end of data")
        self._position += size
        return self.last_read

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        while self._position < position:
            self.read(min(CHUNK_BYTES, position - self._position))

    def ends_with(self, mark: bytes) -> bool:
        """Read the rest of the pipe, and return whether its last bytes are the mark."""
        tail = b""
        while chunk := self._stream.read(CHUNK_BYTES):
            tail = (tail + chunk)[-len(mark) :]
        return tail == mark


class _Writer:
    """Creates the entries of an archive below a directory."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._directories: list[tuple[Path, tarfile.TarInfo]] = []
        self._links: dict[Path, tarfile.TarInfo] = {}
        self.left_out: list[str] = []

    def add(self, member: tarfile.TarInfo, source: _Source) -> None:
        if not self._root.exists():  # pg_basebackup has no entry for the top, and PostgreSQL checks its owner and mode
            self._root.mkdir(mode=0o750)
            os.chown(self._root, member.uid, member.gid)
        require_room(self._root, 0)
        path = self._locate(member.name)
        if path is None:
            self.left_out.append(member.name)
            return
        if not path.parent.exists():
            path.parent.mkdir(parents=True)
        if member.isdir():
            path.mkdir(exist_ok=True)
            os.chown(path, member.uid, member.gid)
            path.chmod(stat.S_IMODE(member.mode) & ~stat.S_ISUID)  # fsGroup needs the setgid bit of directories
            self._directories.append((path, member))
        elif member.isreg():
            _write_file(path, member, source)
            self._set_attributes(path, member)
        elif member.issym():
            self._links[path] = member
        elif member.islnk() and (original := self._locate(member.linkname)) and original.is_file():
            if original != path:  # tar stores a name that it gets twice as a link to itself
                path.hardlink_to(original)
        else:
            self.left_out.append(member.name)

    def finish(self) -> None:
        """Create the symbolic links. The parents of each link exist already, so no link can become a parent."""
        self._root.mkdir(exist_ok=True)
        for path, member in self._links.items():
            path.symlink_to(member.linkname)
            os.chown(path, member.uid, member.gid, follow_symlinks=False)
        for path, member in self._directories:
            self._set_attributes(path, member)  # earlier, the entries would have inherited a default ACL
            os.utime(path, (member.mtime, member.mtime))

    def _set_attributes(self, path: Path, member: tarfile.TarInfo) -> None:
        for keyword, value in member.pax_headers.items():
            name = unquote(keyword.removeprefix(_ATTRIBUTE_KEYWORD))
            if keyword.startswith(_ATTRIBUTE_KEYWORD) and name.startswith(ATTRIBUTES):
                try:
                    os.setxattr(path, name, value.encode(errors="surrogateescape"))
                except OSError:
                    self.left_out.append(f"{member.name} ({name})")

    def _locate(self, name: str) -> Path | None:
        parts = name.split("/")
        return None if ".." in parts else self._root.joinpath(*parts)


def _write_file(path: Path, member: tarfile.TarInfo, source: _Source) -> None:
    with path.open("wb") as file:
        for offset in range(0, member.size, CHUNK_BYTES):
            chunk = source.read(min(CHUNK_BYTES, member.size - offset))
            if _ZEROS.startswith(chunk):  # an archive has no holes, and the file may not fit its disk without them
                file.seek(len(chunk), os.SEEK_CUR)
            else:
                require_room(path, len(chunk))
                file.write(chunk)
        file.truncate()
    os.chown(path, member.uid, member.gid)
    path.chmod(stat.S_IMODE(member.mode) & ~_SET_ID)
    os.utime(path, (member.mtime, member.mtime))
