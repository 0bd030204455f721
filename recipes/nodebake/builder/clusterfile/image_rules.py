"""Check the entries of `images`, and replace lists and directories of archives with what they contain."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from nodebake.builder.clusterfile import fields, image_folders, image_paths
from nodebake.builder.clusterfile.locations import Document
from nodebake.builder.clusterfile.schema import ClusterFile, ImageEntry
from nodebake.builder.model.cluster import ImageFolder, ImageOrigin
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.images.image_files import is_image_directory


class Files(NamedTuple):
    """Functions that take a name from the cluster file and the steps to its place, and report their own errors."""

    resolve: Callable[..., Path]
    find: Callable[..., Path | None]
    check_links: Callable[..., bool]
    public_key: Callable[..., bytes | None]


class _Options(NamedTuple):
    name: str
    pools: tuple[str, ...]
    is_public: bool
    key: bytes | None


class ImageRules:
    """Reads `images`. Each source is a reference, or the absolute path of an archive or directory.

    Attributes:
        errors: All errors.
        warnings: All warnings.
    """

    def __init__(self, spec: ClusterFile, document: Document, files: Files) -> None:
        self.errors: list[BakeError] = []
        self.warnings: list[BakeWarning] = []
        self._spec = spec
        self._document = document
        self._files = files
        self._options: dict[str, _Options] = {}  # by source
        self._origins: dict[str, ImageOrigin] = {}
        self._folders: dict[str, ImageFolder] = {}
        self._written = [self._source(entry, at) for at, entry in enumerate(spec.images)]
        for at, (entry, source) in enumerate(zip(spec.images, self._written, strict=True)):
            if self._written.index(source) < at:  # also in two spellings
                self._error(f"images contains {entry.image} twice", "Remove one of them.", at)
            else:
                self._add(entry, source, at)

    def settings(self) -> dict[str, Any]:
        """Return the fields of Cluster that describe its images."""
        options = self._options.items()
        return {
            "images": tuple(self._options),
            "image_origins": tuple(self._origins.items()),
            "image_folders": tuple(self._folders.items()),
            "image_pools": tuple((source, option.pools) for source, option in options if option.pools),
            "image_keys": tuple((source, option.key) for source, option in options if option.key),
            "public_images": tuple(source for source, option in options if option.is_public),
        }

    def _error(self, problem: str, remedy: str, *loc: str | int) -> None:
        self.errors.append(BakeError(problem, where=self._document.place("images", *loc), remedy=remedy))

    def _source(self, entry: ImageEntry, at: int) -> str:
        path = self._files.resolve(entry.image, "images", at)
        return str(path) if _is_path(entry, path) else entry.image

    def _add(self, entry: ImageEntry, source: str, at: int) -> None:
        try:
            origins = list(self._expand(entry, source, at))
        except OSError as error:
            self._error(f"cannot read {error.filename}: {error.strerror}", "Make it readable.", at)
            return
        has_paths = any(source.startswith("/") for source, _ in origins)
        options = _Options(entry.name or "", self._pools(entry, at), entry.public, self._key(entry, at, has_paths))
        for contained, origin in origins:  # lists of vendors overlap, which is harmless with equal options
            first = self._origins.setdefault(contained, origin)
            if self._options.setdefault(contained, options) != options:
                problem = f"images contains {contained} twice, with different options. The first is at {first.where}"
                self.errors.append(BakeError(problem, where=origin.where, remedy="Remove one of them."))
            if not origin.is_listed:
                self._origins[contained] = origin

    def _expand(self, entry: ImageEntry, source: str, at: int) -> Iterator[tuple[str, ImageOrigin]]:
        """Yield the sources that an entry stands for."""
        origin = ImageOrigin(self._document.place("images", at), entry.name or "")
        path = self._files.resolve(entry.image, "images", at)
        if not _is_path(entry, path):
            try:
                yield fields.image_reference(source), origin
            except fields.Malformed as error:
                self._error(error.problem, error.remedy, at)
        elif path.is_dir() and not (entry.name or is_image_directory(path)):
            archives = map(str, self._archives_in(path, entry, at))
            yield from ((archive, origin) for archive in archives if archive not in self._written)  # with own options
        elif is_image_directory(path):
            yield source, origin
        elif entry.name and not path.is_file():
            self._add_folder(path, entry, at)
            yield source, origin
        elif not self._files.find(entry.image, "images", at):
            return
        elif not image_paths.is_list(path):
            yield source, origin
        elif entry.name:
            problem = f"cannot name {entry.image}: it is a text file"
            self._error(problem, "For a list of images, remove name. To mount the file, name its directory.", at)
        else:
            yield from self._list(path, entry, at)

    def _archives_in(self, folder: Path, entry: ImageEntry, at: int) -> list[Path]:
        archives, others = image_paths.content_of(folder)
        if not archives:
            remedy = (
                f'To mount its files, write {{image: {entry.image}, name: "models.internal/NAME:TAG"}}, '
                "and use that name in your pods."
            )
            self._error(f"the directory {entry.image} has no image archives", remedy, at)
        elif others:
            names = abbreviate([str(path.relative_to(folder)) for path in others])
            text = (
                f"{self._document.place('images', at)}: these files in {entry.image} are not image archives, and are "
                f"left out: {names}. If one of them is a list of images that you need, add it to images"
            )
            self.warnings.append(BakeWarning(Kind.OMITTED_IMAGES, text, folder.name))
        return archives

    def _add_folder(self, folder: Path, entry: ImageEntry, at: int) -> None:
        """Add a directory whose files become an image."""
        self._files.check_links(entry.image, "images", at)
        try:
            files = image_folders.files_in(folder, self._document.file)
        except fields.Malformed as error:
            self._error(f"cannot use {entry.image}: {error.problem}", error.remedy, at, "image")
        else:
            self._folders[str(folder)] = ImageFolder(folder, str(entry.name), tuple(files))

    def _list(self, file: Path, entry: ImageEntry, at: int) -> list[tuple[str, ImageOrigin]]:
        """Return the references in a text file, which has one in each line."""
        if not self._files.check_links(entry.image, "images", at):  # errors would quote the link's target
            return []
        references = []
        errors = []
        try:
            for where, line in text_files.entries(file, "the list of images"):
                try:
                    references.append((_listed_reference(line), ImageOrigin(where, is_listed=True)))
                except fields.Malformed as error:
                    errors.append(BakeError(error.problem, where=where, remedy=error.remedy))
        except BakeError as error:
            self.errors.append(error)
            return []
        if not references and not errors:
            remedy = "Check the command that has written the file, or remove this entry."
            errors.append(BakeError("the list names no image", where=Location(file), remedy=remedy))
        self.errors += errors if references else errors[:1]  # each line of an unrelated file would be an error
        return references

    def _pools(self, entry: ImageEntry, at: int) -> tuple[str, ...]:
        names = [pool.name for pool in self._spec.pools if pool.role != "etcd"]
        remedy = f"Choose from: {', '.join(names)}." if names else "Remove the key pools."
        for position, pool in enumerate(entry.pools):
            if pool not in names:
                self._error(f"no pool with the name {pool} runs pods", remedy, at, "pools", position)
        if entry.pools and entry.public:
            self._error("a public image cannot be limited to pools", "Remove public or pools.", at, "public")
        return tuple(sorted(set(entry.pools)))

    def _key(self, entry: ImageEntry, at: int, has_paths: bool) -> bytes | None:
        if entry.signed_by is None:
            return None
        if has_paths:
            problem = "cannot verify the signature of an archive or directory"
            self._error(problem, "List the image by its reference.", at, "signedBy")
            return None
        return self._files.public_key(entry.signed_by, "images", at, "signedBy")


def _is_path(entry: ImageEntry, path: Path) -> bool:
    text = entry.image
    if entry.name is not None:
        return True
    if re.search("[^@]@[a-z0-9]+:", text):
        return False
    has_suffix = image_paths.has_archive_suffix(text) or (text.endswith(".txt") and ":" not in text)
    return text.startswith((".", "/")) or has_suffix or path.exists()


def _listed_reference(line: str) -> str:
    """Parse a line of a list, which may end with a comment, and may have skopeo's prefix."""
    text = re.sub(r"\s+#.*", "", line).removeprefix("docker://")
    if re.search(r"[\s,\"']", text):
        raise fields.Malformed(
            "the line is not the name of one image", "Write one NAME:TAG in each line, and # before any other text."
        )
    if not re.search("@|:[^/]*$", text):
        raise fields.Malformed(f"{text!r} has no tag or digest", "Write NAME:TAG. For a pod without a tag, use latest.")
    return fields.image_reference(text)
