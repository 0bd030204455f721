"""Give the files that root creates under sudo to the user who has called sudo."""

import os
from pathlib import Path

from nodebake.builder.util import atomic


def caller() -> int:
    """Return the ID of the user who has called sudo, or 0."""
    return int(os.environ.get("SUDO_UID", "0")) if os.geteuid() == 0 else 0


def owner_for(path: Path) -> int:
    """Return caller() if the nearest existing directory above a path is that user's, and otherwise 0."""
    existing = next(folder for folder in path.absolute().parents if folder.exists())
    return caller() if existing.stat().st_uid == caller() else 0


def give(file: Path | int, user: int) -> None:
    """Give a path or an open file to `user`, without following a link. `user` is caller(), or 0 for no change."""
    if user:
        os.chown(file, user, int(os.environ.get("SUDO_GID", "-1")), follow_symlinks=isinstance(file, int))


def create_directory(folder: Path, user: int) -> None:
    """Create a private directory and its missing parents for `user`, so that they survive a power failure."""
    if not folder.is_dir():
        create_directory(folder.parent, user)
        folder.mkdir(mode=0o700, exist_ok=True)
        give(folder, user)
        atomic.fsync(folder.parent)
