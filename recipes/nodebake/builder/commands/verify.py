"""Implement `doit verify FILE ...`: look up each file's digest in the signed SHA256SUMS of any generation."""

from pathlib import Path

from nodebake.builder.formats import update_directory
from nodebake.builder.site import handover
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError, os_errors
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.artifacts import pieces
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.update_round import BLOBS


class Verifier:
    """Checks the files of one cluster. It reads the manifest of a bundle only if the bundle is intact."""

    def __init__(self, build: Build) -> None:
        _ = build.secrets  # refuse a missing store, even if there is no list
        self._build = build
        self._lists: set[Path] = set()
        self._known: dict[str, tuple[int, str]] = {}  # SHA-256 (hex) -> its last generation or 0, and its name
        self._forked: set[str] = set()  # SHA-256 (hex) of the files of generations that the history lacks
        self._history = build.ownership.history()
        self._newest = self._history.newest.number
        for path in (build.paths.checksums[0], *build.paths.kept_checksums.glob("*")):
            self._read_list(path)

    def verify(self, path: Path) -> str:
        """Return a description of an intact file, or raise BakeError. A bundle stands for its blobs too."""
        if not path.is_file():  # a device may have no end
            raise BakeError("cannot verify this path: it is not a regular file", where=path, remedy="check the path")
        with os_errors("cannot read this file", where=path, remedy="check the media and your permissions"):
            digest = hash_file(path)
        for folder in path.absolute().parents[:3]:  # files that were handed over come with their list
            self._read_list(folder / self._build.paths.checksums[0].name)
        if digest in self._forked and digest not in self._known:
            raise BakeError(
                "cannot verify this file: it is from a generation that the history lacks, such as a discarded trial",
                where=path,
                remedy="do not hand it over. Build it again, or run git pull if it was built elsewhere",
            )
        if digest not in self._known:
            raise BakeError(
                "cannot verify this file: it was changed, or no known SHA256SUMS of this cluster lists it",
                where=path,
                remedy="do not hand it over. If it was built elsewhere, put the SHA256SUMS of that build next to it",
            )
        number, name = self._known[digest]
        blobs = update_directory.files_of(path) if Path(name).match("updates/*.tar") else []
        if faults := pieces.faults(path.parent, {f"{BLOBS}/{file.name}": file.name for file in blobs}):
            remedy = f"copy these files again, into the directory {BLOBS} next to the bundle"
            raise BakeError(f"cannot verify this bundle: {abbreviate(faults)}", where=path, remedy=remedy)
        age = "" if number == self._newest else f", but the history is at generation {self._newest}"
        return f"{name} of the cluster {self._build.cluster.name}, intact; generation {number or 'unknown'}{age}"

    def _read_list(self, path: Path) -> None:
        if path in self._lists:
            return
        self._lists.add(path)
        if manifest := handover.read(self._build, path):
            number, _, generation_id = manifest.fields["generation"].partition("-")  # no ID before the first build
            if generation_id and not self._history.knows(Generation(int(number), generation_id)):
                self._forked.update(digest for _, digest, _ in manifest.parts)
                return
            for name, digest, _ in manifest.parts:
                self._known[digest] = max((int(number), name), self._known.get(digest, (0, "")))
