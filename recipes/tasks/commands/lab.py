"""Implement `doit lab` and `doit lab:down`."""

from __future__ import annotations

from pathlib import Path

from recipes.lab import background
from recipes.tasks.context import Build


class LabCommands:
    """Boots the cluster on this host.

    Args:
        images: A folder with more image archives to load; None if there are none.
    """

    def __init__(self, build: Build, images: str | None) -> None:
        self._build = build
        self._images = Path(images) if images else None

    def check(self) -> None:
        """Raise BakeError if this host cannot boot the cluster."""
        background.check(self._build.cluster, self._images)

    def up(self) -> None:
        background.up(self._build.paths.folder, self._build.cluster, self._images)

    def down(self) -> None:
        self._build.ownership.check()
        background.down(self._build.paths.folder)
