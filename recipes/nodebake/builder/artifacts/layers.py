"""Pack layers, or take them from the download cache. protocol/artifacts/payload.py describes a layer.

A layer's bytes follow from its files and from the tools that pack them, so all roles and clusters share the layer.
"""

import hashlib
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from importlib.metadata import version
from pathlib import Path

from nodebake.builder.formats import squashfs
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched, File
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import runtime
from nodebake.builder.util.hashing import sha256_of
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import LAYERS
from nodebake.protocol.paths import LAYER_MOUNTS

TOOLS = (squashfs.PACKAGE, runtime.PYTHON)
MTIME = 315532800  # 1980: some programs treat the time 0 as missing
_ID_DIGITS = 16
_VERSION = 1  # increase it if changed code makes other layers from the same files; all layers get new IDs


def id_of(files: Sequence[File]) -> str:
    """Return the ID of a layer with these files."""
    return _digest(files)[:_ID_DIGITS]


def debian_id(archive: Fetched) -> str:
    """Return the ID of the layer with the files of an archive from runtime.obtain()."""
    return debian_digest(archive.sha256)[:_ID_DIGITS]


def debian_digest(archive_digest: str) -> str:
    """Return a digest of Debian's files, and of how they are relocated and packed."""
    return _with_packing([archive_digest, LAYER_MOUNTS, version("patchelf")])


@dataclass(frozen=True, slots=True)
class Packer:
    """Provides layers. Its methods raise BakeError if a file has changed, or if a tool fails.

    Attributes:
        tools: The verified packages of TOOLS.
        unpack_tools: Returns a folder with these packages. It is called only if the cache lacks a layer.
    """

    host: BuildHost
    tools: Sequence[Fetched]
    unpack_tools: Callable[[], Path]

    def debian(self, archive: Fetched, arch: Arch) -> Blob:
        """Return the layer with an archive from runtime.obtain(), whose programs run from the layer's mount point."""

        def relocated(folder: Path) -> list[File]:
            paths = runtime.extract(archive, folder)
            runtime.relocate(paths, f"{LAYER_MOUNTS}/{debian_id(archive)}", arch)
            return [File(f"/{name}", source=path, mode=path.stat().st_mode & 0o777) for name, path in paths.items()]

        return self._cached("debian", debian_digest(archive.sha256), relocated)

    def layer(self, name: str, files: Sequence[File]) -> Blob:
        """Return the layer with these files of a machine. The layer "agent" also gets the byte code of its modules."""

        def contents(folder: Path) -> list[File]:
            placed = list(map(_in_layer, files))
            if name == "agent":
                modules = {file.path[1:]: file.data or b"" for file in placed if file.path.endswith(".py")}
                compiled = runtime.compile_modules(modules, folder, self.unpack_tools())
                placed += [File(f"/{path}", source=source) for path, source in compiled.items()]
            return placed

        return self._cached(name, _digest(files), contents)

    def _cached(self, name: str, files_digest: str, contents: Callable[[Path], Sequence[File]]) -> Blob:
        cache = self.host.cache

        def pack() -> Path:
            with cache.temporary_folder() as folder:
                image = folder / f"{name}.img"
                files = contents(folder / "files")
                total = sum(file.size for file in files)
                with self.host.progress.step(f"pack the layer {name}", total, "bytes") as advance:
                    squashfs.write(files, image, self.unpack_tools(), mtime=MTIME, advance=advance)
                return cache.add(image, sha256_of(image))

        path = cache.derived([name, files_digest, [package.sha256 for package in self.tools]], pack)
        return Blob(Part(f"{LAYERS}{name}-{files_digest[:_ID_DIGITS]}.img", path.name, path.stat().st_size), path)


def _digest(files: Sequence[File]) -> str:
    """Prefer pinned digests, so that a replaced source cannot select another cached layer."""
    entries = []
    for file in files:
        content = (
            (file.sha256 or sha256_of(file.source)) if file.source else hashlib.sha256(file.data or b"").hexdigest()
        )
        entries.append((file.path, file.mode, file.owner, file.link, content))
    return _with_packing(entries)


def _with_packing(contents: object) -> str:
    inputs = [contents, _VERSION, MTIME, squashfs.FORMAT, runtime.COMPILE_OPTIONS]
    return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()


def _in_layer(file: File) -> File:
    """Return the file with its path in a layer."""
    is_used_there = file.path.startswith(f"{CURRENT}/")
    return replace(file, path=file.path.removeprefix(CURRENT) if is_used_there else f"/files{file.path}")
