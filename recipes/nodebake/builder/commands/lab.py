"""Implement `doit lab` and the commands for a running lab."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from nodebake.builder.artifacts.operating_system import image
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.lab import background
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.steps.operating_system import built_os
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import os_image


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
        build = self._build
        background.up(build.paths.folder, build.cluster, system_image(build), self._images)

    def down(self) -> None:
        self._build.ownership.check()
        background.down(self._build.paths.folder)


def lose(build: Build, names: Sequence[str]) -> None:
    """Implement `doit lab:lose`."""
    if bool(names) == ("all" in command_line.options):
        raise BakeError(
            "cannot choose the disks to delete: the command needs either names or --all",
            remedy=f"run doit lab:lose {build.cluster.nodes[-1].name}, or doit lab:lose --all",
        )
    change("lose", build, names)


def change(action: str, build: Build, names: Sequence[str] = ()) -> None:
    """Change the running lab. Nothing is built, so that a drill uses the ISOs that the operator has."""
    build.ownership.check()
    background.change(build.paths.folder, action, names)


def system_image(build: Build) -> Path:
    """Return the containers' operating system. With `operatingSystem.type: none`, it stands in for the site's Linux."""
    cluster = build.cluster
    with_image = replace(cluster, operating_system="debian")  # so that apt reads the index of the firmware
    system = built_os(build, "amd64") if cluster.has_os_image else image.obtain(with_image, "amd64", build.host)
    return system.files[os_image.IMAGE].path
