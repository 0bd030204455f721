"""An artifact: the verified manifest of a machine, with its unpacked node files."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.artifacts.manifest import Manifest
from nodebake.protocol.artifacts.payload import NODE_FILES, Payload, mount_point
from nodebake.protocol.machine.daemons import enabled_units

from ..host import files
from ..host.system import System

_ABSOLUTE_PATH = re.compile(r"(/[ -.0-~]+)+")  # of printable ASCII characters


class Reason(StrEnum):
    """The reason for an activation."""

    INSTALL = "install"  # first boot, from installation media
    APPLY = "apply"
    UPDATE = "update"
    ROLLBACK = "rollback"  # to the previous software and settings, with the newest credentials
    REVERT = "revert"  # after a failed update, with the earlier credentials

    @property
    def goes_back(self) -> bool:
        """True if the machine returns to earlier software, which no check may prevent."""
        return self in (Reason.ROLLBACK, Reason.REVERT)


@dataclass(frozen=True)
class Artifact:
    """A staged artifact, or a generation directory.

    Attributes:
        system: The machine that gets the artifact.
        folder: Contains `manifest` and `files/`. Agents of different versions pass such folders to each other.
    """

    system: System
    folder: Path
    manifest: Manifest

    @classmethod
    def read(cls, system: System, folder: Path) -> Artifact:
        """Return the artifact in a folder."""
        return cls(system, folder, manifest.parse((folder / manifest.FILE_NAME).read_bytes()))

    @property
    def payload(self) -> Payload:
        """The layers and the blobs of images."""
        return Payload.of(self.manifest)

    @property
    def digest(self) -> str:
        """SHA-256 (hex) of the packed node files."""
        return self.manifest.part(NODE_FILES).digest

    @property
    def media(self) -> Path | None:
        """The folder in which first-boot has found node.tar, or None if the artifact is from elsewhere."""
        file = self.folder / "media"
        return Path(file.read_text().strip()) if file.exists() else None

    @property
    def node_files(self) -> System:
        """The node files, as a machine that has no other files."""
        return System(self.folder / "files")

    def files(self) -> dict[str, Path]:
        """Return the node files and the mounted layers' files for the machine's disk: path on the machine -> source."""
        sources: dict[str, Path] = {}
        for layer in self.payload.layers:
            sources |= files_below(self.system.path(f"{mount_point(layer)}/files"))
        return sources | files_below(self.node_files.root)

    def units(self) -> list[str]:
        """Return the units that the artifact enables."""
        return enabled_units("\n".join(self.files()))

    def copy_to(self, folder: Path, sources: Mapping[str, Path] | None = None) -> Artifact:
        """Copy the manifest and the node files into a new folder. Only root can read the node files.

        Args:
            sources: Path on the machine -> source, to use instead of this artifact's node files.
        """
        copy = Artifact(self.system, folder, self.manifest)
        copy.node_files.root.mkdir(mode=0o700, parents=True)
        for path, source in (sources or files_below(self.node_files.root)).items():
            files.copy(source, copy.node_files.path(path))
        (folder / manifest.FILE_NAME).write_bytes(self.manifest.encode())
        return copy


def installed_files(system: System) -> list[str]:
    """Return the paths of the installed files. Ignore damaged lines, so that the artifact can repair the list too."""
    lines = (system.text(paths.INSTALLED_FILES) or "").splitlines()
    return [line for line in lines if _ABSOLUTE_PATH.fullmatch(line)]


def files_below(folder: Path) -> dict[str, Path]:
    """Return all files and links in a folder: absolute path as if the folder were / -> source."""
    sources: dict[str, Path] = {}
    # An activation lists its files dozens of times, and Path.rglob() is several times slower.
    for entry in sorted(os.scandir(folder), key=lambda entry: entry.name) if folder.is_dir() else ():
        if entry.is_dir(follow_symlinks=False):
            sources |= {f"/{entry.name}{path}": source for path, source in files_below(Path(entry)).items()}
        else:
            sources[f"/{entry.name}"] = Path(entry)
    return sources
