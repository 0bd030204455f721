"""The artifact that is being installed: its payload is mounted, and its node files are in a folder of their own."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from ..host import files as disk
from ..host.system import System
from ..protocol.daemons import enabled_units
from ..protocol.paths import PAYLOAD_MOUNTS, PENDING_ARTIFACT


@dataclass(frozen=True)
class Artifact:
    """An artifact whose folder has `files/`, `release`, `digest`, and `media` if an operator has named a folder."""

    system: System
    folder: Path

    @property
    def release(self) -> str:
        """The name of the payload's folder below PAYLOADS."""
        return (self.folder / "release").read_text().strip()

    @property
    def digest(self) -> str:
        """SHA-256 (hex) of the packed node files."""
        return (self.folder / "digest").read_text().strip()

    @property
    def media(self) -> Path | None:
        """The folder from `first-boot install --media`."""
        file = self.folder / "media"
        return Path(file.read_text().strip()) if file.exists() else None

    @property
    def node_files(self) -> System:
        """The node files, as a machine that has no other files."""
        return System(self.folder / "files")

    def files(self) -> dict[str, Path]:
        """Return all files and links that belong on the machine's disk: path on the machine -> where it is now."""
        return {**payload_files(self.system, self.release), **files_below(self.folder / "files")}

    def units(self) -> list[str]:
        """Return the units that the artifact enables."""
        return enabled_units("\n".join(self.files()))

    def commit(self) -> Artifact:
        """Move this artifact to the disk. From now on, the installation continues after any interruption."""
        following = self.system.path(PENDING_ARTIFACT)
        stage = following.with_name("stage.new")
        for leftover in stage.parent.glob("stage.*"):  # first-boot trusts stage.new if stage.next exists too
            shutil.rmtree(leftover)
        stage.mkdir(mode=0o700)
        for path, source in files_below(self.folder).items():
            disk.copy(source, stage / path.lstrip("/"))
        disk.sync(self.system)
        disk.replace_folder(following, stage)
        shutil.rmtree(self.folder)
        return Artifact(self.system, following)


def payload_files(system: System, release: str) -> dict[str, Path]:
    """Return what a mounted payload has for the machine's disk: path on the machine -> path in the payload."""
    return files_below(system.path(f"{PAYLOAD_MOUNTS}/{release}/files"))


def files_below(folder: Path) -> dict[str, Path]:
    """Return all files and links in a folder: absolute path as if the folder were / -> path."""
    paths = (path for path in folder.rglob("*") if path.is_symlink() or not path.is_dir())
    return {f"/{path.relative_to(folder)}": path for path in sorted(paths)}
