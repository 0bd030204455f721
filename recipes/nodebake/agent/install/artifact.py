"""The artifact that is being installed: its payload is mounted, and its node files are in a folder of their own."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.daemons import enabled_units

from ..host import files
from ..host.system import System


@dataclass(frozen=True)
class Artifact:
    """A verified and unpacked artifact.

    Attributes:
        system: The machine that gets the artifact.
        folder: Contains `files/`, `release` and `digest`. Also contains `media` unless the artifact is from an ISO.
    """

    system: System
    folder: Path

    @property
    def release(self) -> str:
        """The name of the payload's mount point in paths.PAYLOAD_MOUNTS."""
        return (self.folder / "release").read_text().strip()

    @property
    def digest(self) -> str:
        """SHA-256 (hex) of the packed node files."""
        return (self.folder / "digest").read_text().strip()

    @property
    def media(self) -> Path | None:
        """The folder from `first-boot install --media`, or None if the artifact is from an ISO."""
        file = self.folder / "media"
        return Path(file.read_text().strip()) if file.exists() else None

    @property
    def node_files(self) -> System:
        """The node files, as a machine that has no other files."""
        return System(self.folder / "files")

    def files(self) -> dict[str, Path]:
        """Return all files and links that belong on the machine's disk: path on the machine -> source."""
        return {**payload_files(self.system, self.release), **files_below(self.folder / "files")}

    def units(self) -> list[str]:
        """Return the units that the artifact enables."""
        return enabled_units("\n".join(self.files()))

    def commit(self) -> Artifact:
        """Move this artifact to the disk. From now on, the installation continues after any interruption."""
        pending = self.system.path(paths.PENDING_ARTIFACT)
        stage = pending.with_name("stage.new")
        for leftover in stage.parent.glob("stage.*"):  # first-boot trusts stage.new if stage.next exists too
            shutil.rmtree(leftover)
        stage.mkdir(mode=0o700)
        copy_tree(self.folder, stage)
        files.sync(self.system)
        files.replace_folder(pending, stage)
        shutil.rmtree(self.folder)
        return Artifact(self.system, pending)


def payload_files(system: System, release: str) -> dict[str, Path]:
    """Return the files that a mounted payload has for the machine's disk: path on the machine -> source."""
    return files_below(system.path(f"{paths.PAYLOAD_MOUNTS}/{release}/files"))


def files_below(folder: Path) -> dict[str, Path]:
    """Return all files and links in a folder: absolute path as if the folder were / -> source."""
    sources = [path for path in folder.rglob("*") if path.is_symlink() or not path.is_dir()]
    return {f"/{source.relative_to(folder)}": source for source in sorted(sources)}


def copy_tree(source_folder: Path, target_folder: Path) -> None:
    """Copy all files and links of a folder, with their owners and modes."""
    for path, source in files_below(source_folder).items():
        files.copy(source, target_folder / path.lstrip("/"))
