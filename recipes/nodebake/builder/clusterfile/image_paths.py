"""Tell image archives from lists of images and from other files, and find the archives in a directory."""

import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from nodebake.builder.util import folders
from nodebake.protocol import untrusted
from nodebake.protocol.images import file_kinds
from nodebake.protocol.images.image_files import is_image_directory

_ARCHIVE_SUFFIX: Final = re.compile(r"\.(tar|tar\.(gz|bz2|xz|zstd?)|tgz|tbz2?|txz|tzst|oci)$", re.IGNORECASE)
_PEEKED_MEMBERS: Final = 3  # index.json and manifest.json may come first, and other archives have those names too
_TYPICAL_MEMBER: Final = re.compile(r"(\./)?(blobs/sha256/.+|(sha256:)?[0-9a-f]{64}([./].*)?|oci-layout|repositories)")


class Directory(NamedTuple):
    """The content of a directory and its subdirectories, without hidden files, sorted by name."""

    archives: list[Path]  # with image directories
    others: list[Path]


def has_archive_suffix(name: str) -> bool:
    return _ARCHIVE_SUFFIX.search(name) is not None


def is_list(file: Path) -> bool:
    """Return whether to read a file as a list of images. The archive reader says what any other file is."""
    kind = file_kinds.kind_of(_head(file))
    if file.suffix.lower() == ".txt" and kind in (None, file_kinds.EMPTY):  # the error must be that of a list
        return True
    return kind == file_kinds.TEXT and not has_archive_suffix(file.name)


def content_of(folder: Path) -> Directory:
    """Sort the content of a directory. A file with an archive's suffix counts as one, so that its defect is an error.

    Raises:
        OSError: A file or directory cannot be read.
    """
    content = Directory([], [])
    for path in _walk(folder):
        is_archive = is_image_directory(path) if path.is_dir() else _is_archive(path)
        (content.archives if is_archive else content.others).append(path)
    return content


def begins_like_image_archive(file: Path) -> bool:
    """Return whether a file seems to be an image archive, without reading all of it."""
    try:
        with untrusted.opened(file) as tar:
            names = (member.name for member in untrusted.members(tar) if not member.isdir())
            return any(map(_TYPICAL_MEMBER.fullmatch, islice(names, _PEEKED_MEMBERS)))
    except untrusted.InvalidArchive, OSError:
        return False


def _walk(folder: Path) -> Iterator[Path]:
    if is_image_directory(folder):
        yield folder
        return
    for path in folders.entries(folder):
        if path.name.startswith("."):
            continue
        if path.is_dir() and not path.is_symlink():  # a link could form a loop
            yield from _walk(path)
        else:
            yield path


def _is_archive(path: Path) -> bool:
    if has_archive_suffix(path.name):
        return path.is_file() or not path.exists()  # a FIFO would block, and a broken link must be an error
    if not path.is_file():
        return False
    head = _head(path)
    return bool(file_kinds.is_tar(head) or untrusted.compression_of(head)) and begins_like_image_archive(path)


def _head(file: Path) -> bytes:
    with file.open("rb") as stream:
        return stream.read(file_kinds.HEAD_BYTES)
