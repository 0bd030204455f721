"""Hash the files of an image archive or an image directory, and keep their JSON documents.

An archive is read once from start to end, because each step back in a compressed file would uncompress the file again.
"""

from __future__ import annotations

import hashlib
import heapq
import os
import posixpath
import re
import tarfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple, cast

from .. import untrusted
from ..types import Json
from ..untrusted import InvalidArchive
from . import file_kinds

INDEX = "index.json"  # of an OCI image layout
MANIFEST = "manifest.json"  # of `docker save`, and of skopeo's dir:

_MAX_KEPT_BYTES = 64 << 20  # of all documents together, which stay in memory
_MAX_PARSED_BYTES = 256 << 20  # of all visits together; nested indices could cause billions
_LEAST_PARSED_BYTES = 8 << 10  # the cost of a small document
_MAX_LINKS = 3  # to other links


class MissingFile(InvalidArchive):
    """An image refers to a file that its archive lacks."""


class Span(NamedTuple):
    """The place of a blob in the uncompressed archive, in bytes."""

    offset: int
    size: int


class File(NamedTuple):
    """A file in an archive. `digest` is its SHA-256 (hex), and `compression` is from untrusted.compression_of()."""

    digest: str
    span: Span
    compression: str

    def descriptor(self, media_type: str) -> Json:
        return {"mediaType": media_type, "digest": f"sha256:{self.digest}", "size": self.span.size}


def is_image_directory(path: Path) -> bool:
    """Return whether a directory is an OCI image layout, skopeo's dir: or an unpacked result of `docker save`."""
    markers = [(INDEX, "oci-layout"), (INDEX, "blobs/sha256"), (MANIFEST, "repositories")]
    if any(all(os.path.exists(path / name) for name in names) for names in markers):  # noqa: PTH110 - never raises
        return True
    version = path / "version"
    if not (os.path.isfile(version) and os.access(version, os.R_OK)):  # noqa: PTH113 - never raises
        return False
    with version.open("rb") as file:
        return file.read(file_kinds.HEAD_BYTES).startswith(b"Directory Transport Version:")


def paths_in(directory: Path) -> list[Path]:
    """Return the files of an image directory that ImageFiles reads."""
    paths = [*directory.iterdir(), *directory.glob("blobs/sha256/*")]
    return sorted(path for path in paths if path.is_file())


@contextmanager
def opened(path: Path, extract_to: Path | None) -> Iterator[ImageFiles]:
    """Read an archive or an image directory.

    Raises:
        InvalidArchive: The file is no image archive, or the `with` block has found a defect.
        OSError: A file cannot be read.
    """
    files = ImageFiles(extract_to, is_directory=path.is_dir())
    with untrusted.archive_errors():
        if files.is_directory:
            files.add_directory(path)
        else:
            _refuse_other_kinds(path)
            with untrusted.opened(path) as tar:
                files.add_tar(tar)
        yield files


def _refuse_other_kinds(path: Path) -> None:
    with untrusted.inflated(path) as plain:
        head = plain.read(file_kinds.HEAD_BYTES)
    if kind := file_kinds.kind_of(head):
        raise InvalidArchive(f"it is {kind.description}, not an archive", kind.remedy)
    if compression := untrusted.compression_of(head):
        raise InvalidArchive("it is compressed twice", f"Uncompress it once, so that only {compression} remains")


class ImageFiles:
    """The digests and places of all files in an archive or directory, and its JSON documents.

    Args:
        extract_to: A directory that gets a copy of each file, named by its SHA-256 (hex).
    """

    def __init__(self, extract_to: Path | None, *, is_directory: bool) -> None:
        self.is_directory = is_directory
        self._extract_to = extract_to
        self._by_name: dict[str, File] = {}
        self._by_digest: dict[str, File] = {}
        self._links: dict[str, str] = {}
        self._documents: dict[str, bytes] = {}  # by digest
        self._largest: list[tuple[int, str]] = []  # a heap with the negative size and the digest of each document
        self._kept_bytes = 0
        self._parsed_bytes = 0

    def add_directory(self, directory: Path) -> None:
        for path in paths_in(directory):
            with path.open("rb") as file:
                self._add(path.relative_to(directory).as_posix(), Span(0, os.fstat(file.fileno()).st_size), file)

    def add_tar(self, tar: tarfile.TarFile) -> None:
        defect = ""
        for member in untrusted.members(tar):
            name = posixpath.normpath(member.name)
            defect = defect or _defect_of(member) or (f"it contains {name} twice" if self.has(name) else "")
            if member.isfile():
                self._add(name, Span(member.offset_data, member.size), cast(IO[bytes], tar.extractfile(member)))
            elif not member.isdir():  # `docker save` writes a layer only once, and links to it
                self._links[name] = posixpath.normpath(_link_destination(member))
        while tar.fileobj.read(1 << 20):  # compressed files have their checksums at the end
            pass
        if not (self.has(INDEX) or self.has(MANIFEST)):  # first, because a root file system has devices
            raise _other_tar_file([*self._by_name, *self._links])
        if defect:
            raise InvalidArchive(defect)

    def has(self, name: str) -> bool:
        return name in self._by_name or name in self._links

    def has_blob(self, digest: str) -> bool:
        """Return whether a file has or claims a digest, which is "sha256:<hex>"."""
        return digest in self._by_digest or any(map(self.has, _blob_names(digest)))

    def file(self, name: str) -> File:
        destination = posixpath.normpath(name)
        for _ in range(_MAX_LINKS):
            destination = self._links.get(destination, destination)
        if destination not in self._by_name:
            raise MissingFile(f"{name} is missing")
        file = self._by_name[destination]
        if name.startswith("blobs/") and name != f"blobs/sha256/{file.digest}":
            raise InvalidArchive(f"the content of {name} does not match its digest")
        return file

    def blob(self, digest: str) -> File:
        """Return the file whose content has a digest, which is "sha256:<hex>"."""
        if digest in self._by_digest:
            return self._by_digest[digest]
        if name := next(filter(self.has, _blob_names(digest)), None):
            raise InvalidArchive(f"the content of {name} does not match its digest")
        raise MissingFile(f"the blob {digest} is missing")

    def content(self, file: File) -> bytes:
        """Return the bytes of a JSON document."""
        self._parsed_bytes += max(file.span.size, _LEAST_PARSED_BYTES)
        if self._parsed_bytes > _MAX_PARSED_BYTES:
            raise InvalidArchive("it has too many JSON documents, or too large ones")
        if file.digest not in self._documents:
            name = next(name for name, other in self._by_name.items() if other.digest == file.digest)
            raise InvalidArchive(f"{name} is not JSON, or too large")
        return self._documents[file.digest]

    def document(self, file: File) -> Any:
        return untrusted.document(self.content(file))

    def _add(self, name: str, span: Span, content: IO[bytes]) -> None:
        head = content.read(untrusted.LARGEST_DOCUMENT)
        digest = self._digest_of(chain([head], iter(lambda: content.read(1 << 20), b"")))
        file = File(digest, span, untrusted.compression_of(head))
        self._by_name[name] = file
        self._by_digest[f"sha256:{digest}"] = file
        if len(head) == span.size and digest not in self._documents and re.match(rb"\s*[{\[]", head):
            self._keep(digest, head)

    def _keep(self, digest: str, document: bytes) -> None:
        """Keep a document. If memory runs short, drop the largest: those are attestations and bills of materials."""
        self._documents[digest] = document
        self._kept_bytes += len(document)
        heapq.heappush(self._largest, (-len(document), digest))
        while self._kept_bytes > _MAX_KEPT_BYTES:
            _, largest = heapq.heappop(self._largest)
            self._kept_bytes -= len(self._documents.pop(largest))

    def _digest_of(self, parts: Iterable[bytes]) -> str:
        """Hash a file, and extract it in the same pass, so that the copy has exactly the checked bytes."""
        sha256 = hashlib.sha256()
        copy = self._extract_to / "incomplete" if self._extract_to else Path(os.devnull)
        with copy.open("wb") as out:
            for part in parts:
                sha256.update(part)
                out.write(part)
        if self._extract_to:
            copy.replace(self._extract_to / sha256.hexdigest())
        return sha256.hexdigest()


def _blob_names(digest: str) -> tuple[str, str]:
    """Return a blob's name in an OCI image layout, and in skopeo's dir:."""
    return f"blobs/{digest.replace(':', '/')}", digest.partition(":")[2]


def _other_tar_file(names: list[str]) -> InvalidArchive:
    """Return the error for a tar file with these members, none of which lists images."""
    if any(name.startswith(("etc/", "bin/", "usr/")) or name == ".dockerenv" for name in names):
        return InvalidArchive("it is a root file system, as from docker export, not an image archive")
    if any(re.fullmatch("[^/]+/Chart.yaml", name) for name in names):
        return InvalidArchive("it is a Helm chart, not an image archive", "List the chart under helmCharts instead")
    for name in names:
        if name.endswith((f"/{INDEX}", f"/{MANIFEST}")) or re.search(r"(?<!/layer)\.(tar|tgz)(\.\w+)?$", name):
            return InvalidArchive(
                f"it is no image archive itself, but contains {name}", "Unpack it, and use its content"
            )
    return InvalidArchive(f"it has neither {INDEX} nor {MANIFEST}")


def _defect_of(member: tarfile.TarInfo) -> str:
    """Return the reason to refuse a special file, or a member that could be written outside the destination."""
    paths = [PurePosixPath(member.name)]
    if member.issym() or member.islnk():
        paths.append(_link_destination(member))
    elif not (member.isfile() or member.isdir()):
        return f"{member.name} is neither a file nor a directory"
    if any(path.is_absolute() or posixpath.normpath(path).partition("/")[0] == ".." for path in paths):
        return f"the path or link {member.name} points outside the archive"
    return ""


def _link_destination(member: tarfile.TarInfo) -> PurePosixPath:
    return PurePosixPath(member.name).parent / member.linkname if member.issym() else PurePosixPath(member.linkname)
