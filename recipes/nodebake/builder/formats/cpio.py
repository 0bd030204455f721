"""Write cpio archives in the format "newc": see Linux's Documentation/driver-api/early-userspace/buffer-format.rst."""

import stat
from collections.abc import Iterable
from pathlib import PurePosixPath

from nodebake.builder.model.files import File


def pack(files: Iterable[File], empty_folders: Iterable[str] = ()) -> bytes:
    """Return an archive with these files and their folders. Everything belongs to root, and has the time 0."""
    folder = (stat.S_IFDIR | 0o755, b"")
    entries = dict.fromkeys(empty_folders, folder)
    for file in files:
        entries |= dict.fromkeys(map(str, PurePosixPath(file.path).parents[:-1]), folder)
        if file.link is not None:
            entries[file.path] = (stat.S_IFLNK | 0o777, file.link.encode())
        else:
            entries[file.path] = (
                stat.S_IFREG | file.mode,
                file.source.read_bytes() if file.source else file.data or b"",
            )
    packed = [_entry(inode, path.lstrip("/"), *entries[path]) for inode, path in enumerate(sorted(entries), 1)]
    return b"".join([*packed, _entry(0, "TRAILER!!!", 0, b"")])


def _entry(inode: int, path: str, mode: int, content: bytes) -> bytes:
    name = path.encode() + b"\0"
    # The zeros are owner, group, time, four device numbers and the checksum. The 1 is the number of links.
    fields = (inode, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name), 0)
    header = b"070701" + b"".join(b"%08X" % field for field in fields) + name
    return header + bytes(-len(header) % 4) + content + bytes(-len(content) % 4)
