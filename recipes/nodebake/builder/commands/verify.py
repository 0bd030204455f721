"""Implement `doit verify FILE ...`: look up each file's digest in the signed SHA256SUMS of any generation."""

import re
from collections import defaultdict
from collections.abc import Collection
from functools import cache
from pathlib import Path

from nodebake.builder.formats import update_directory
from nodebake.builder.site import handover
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError, BakeErrors, os_errors
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.artifacts import pieces
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.update_round import BLOBS

# The paths below a cluster's build folder that Nodebake writes, but that no SHA256SUMS lists.
_NEVER_LISTED = (
    r"(binaries|charts|images|os|packages|payloads)/[\w-]+\.json|charts/notes|cluster\.json|\.state\.db[\w-]*"
    r"|[^/]+\.conf|ca-requests/[\w-]+\.csr|checksums/[0-9a-f]{64}|(updates/)?[^/]+-receipt\.json|lab|replaced"
)
_UNREADABLE = "check the media and your permissions"


class Verifier:
    """Checks the files of one cluster. It reads the manifest of a bundle only if the bundle is intact."""

    def __init__(self, build: Build) -> None:
        _ = build.secrets  # refuse a missing store, even if there is no list
        self._build = build
        self._lists: set[Path] = set()
        self._known: dict[str, tuple[int, str]] = {}  # SHA-256 (hex) -> its last generation or 0, and its name
        self._names: set[tuple[str, str]] = set()  # SHA-256 (hex) and file name of everything that is listed
        self._hash_file = cache(hash_file)  # a blob is a file of its directory, and a part of its bundles
        self._forked: set[str] = set()  # SHA-256 (hex) of the files of generations that the history lacks
        self._history = build.ownership.history()
        self._newest = self._history.newest.number
        for path in (build.paths.checksums[0], *build.paths.kept_checksums.glob("*")):
            self._read_list(path)

    def verify(self, path: Path) -> str:
        """Return a description of an intact file, or raise BakeError. A bundle stands for its blobs too."""
        number, name = self._identify(path)
        return self._describe(name, [number])

    def verify_directory(self, folder: Path) -> str:
        """Return a summary of a directory whose artifacts are all intact.

        A directory with a SHA256SUMS must have exactly the listed version of each listed file.

        Raises:
            BakeError: With one error for each kind of problem, however many files have that problem.
        """
        checksums, key = (folder / path.name for path in self._build.paths.checksums)
        listed = {}
        with os_errors("cannot read this directory", where=folder, remedy=_UNREADABLE):
            files, unchecked = self._find_files(folder)
            if manifest := handover.read(self._build, checksums):
                listed = {folder / part.name: part.digest for part in manifest.parts}
                files.discard(checksums)
                public_pem = self._build.secrets.signing.public_pem
                if key.is_file() and key.stat().st_size == len(public_pem) and key.read_bytes() == public_pem:
                    files.discard(key)
        numbers = []
        failures = defaultdict[tuple[str, str | None], list[str]](list)  # problem and remedy -> paths
        for path in sorted({*files, *listed}):
            try:
                numbers.append(self._check_in_place(path, listed.get(path)))
            except BakeError as error:
                failures[error.problem, error.remedy].append(str(path))
        if failures:
            raise BakeErrors(
                [BakeError(text, where=abbreviate(paths), remedy=remedy) for (text, remedy), paths in failures.items()]
            )
        if not numbers:
            raise BakeError("cannot verify this directory: it has no artifact", where=folder, remedy="check the path")
        summary = self._describe("1 file" if len(numbers) == 1 else f"{len(numbers)} files", numbers)
        return (
            f"{summary}\n  not checked, because no build lists them: {', '.join(unchecked)}" if unchecked else summary
        )

    def _find_files(self, folder: Path) -> tuple[set[Path], list[str]]:
        """Return the files to check below a directory, and short names for the files that no build lists."""
        cluster = self._build.cluster
        paths = self._build.paths
        tarballs = {f"nodes/{paths.tarball(node).name}" for node in cluster.nodes if cluster.needs_passphrase(node)}
        list_name = paths.checksums[0].name
        is_subdirectory = (folder / ".." / list_name).exists() and not (folder / list_name).exists()
        prefix = f"{folder.resolve().name}/" if is_subdirectory else ""
        files = set()
        unchecked = set()
        pending = list(folder.iterdir())
        while pending:
            path = pending.pop()
            name = f"{prefix}{path.relative_to(folder)}"
            is_shared = name == paths.updates_link.name and path.is_symlink()  # also has other clusters' bundles
            if name in tarballs or re.fullmatch(_NEVER_LISTED, name):
                unchecked.add(re.sub("/.*", "/*", name))
            elif path.is_dir(follow_symlinks=False):
                pending += path.iterdir()
            elif not is_shared:
                files.add(path)
        return files, sorted(unchecked)

    def _check_in_place(self, path: Path, listed_digest: str | None) -> int:
        """Return the generation of a directory's file. A summary hides the names, so a renamed file is an error."""
        remedy = "copy the file again, or build it again"
        if listed_digest and not path.exists():
            raise BakeError("cannot verify this file: SHA256SUMS lists it, but it is missing", remedy=remedy)
        number, _ = self._identify(path)
        digest = self._sha256_of(path)
        if (digest, path.name) not in self._names or listed_digest not in (None, digest):
            raise BakeError(
                "cannot verify this file: it was built under another name, or by another build", remedy=remedy
            )
        return number

    def _identify(self, path: Path) -> tuple[int, str]:
        """Return the generation and the listed name of an intact file, or raise BakeError."""
        if not path.is_file():  # a device may have no end
            raise BakeError("cannot verify this path: it is not a regular file", where=path, remedy="check the path")
        with os_errors("cannot read this file", where=path, remedy=_UNREADABLE):
            digest = self._sha256_of(path)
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
        if faults := pieces.faults(path.parent, {f"{BLOBS}/{file.name}": file.name for file in blobs}, self._sha256_of):
            remedy = f"copy these files again, into the directory {BLOBS} next to the bundle"
            raise BakeError(f"cannot verify this bundle: {abbreviate(faults)}", where=path, remedy=remedy)
        return number, name

    def _describe(self, subject: str, numbers: Collection[int]) -> str:
        span = " to ".join(str(number or "unknown") for number in sorted({min(numbers), max(numbers)}))
        age = "" if max(numbers) == self._newest else f", but the history is at generation {self._newest}"
        return f"{subject} of the cluster {self._build.cluster.name}, intact; generation {span}{age}"

    def _sha256_of(self, path: Path) -> str:
        return self._hash_file(path.resolve())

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
                self._names.add((digest, Path(name).name))
