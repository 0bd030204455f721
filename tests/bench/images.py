"""Unpack layers with Debian's squashfs-tools, which every build keeps in its cache."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.formats import squashfs
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.util.progress import Lines
from tests.conftest import Project
from tests.support import samples


@dataclass(frozen=True)
class Tools:
    """The unpacked package squashfs-tools with its dependencies."""

    folder: Path

    def unpack(self, image: Path, target: Path) -> None:
        """Unpack an image into a folder."""
        self._run("unsquashfs", "-no-progress", "-quiet", "-force", "-dest", target, image)

    def command(self, program: str) -> list[str]:
        """Return the first words of a command that runs one of the package's programs."""
        loader = next(self.folder.glob("usr/lib/*/ld-linux-*.so.*"))
        return [str(loader), "--library-path", str(loader.parent), str(self.folder / "usr/bin" / program)]

    def _run(self, program: str, *arguments: str | Path) -> None:
        subprocess.run([*self.command(program), *arguments], check=True, stdout=subprocess.DEVNULL)


@contextmanager
def tools(project: Project, cluster: str) -> Iterator[Tools]:
    """Unpack squashfs-tools until the `with` block ends. cluster: name of a cluster that was built in this project."""
    host = BuildHost(build=project.root / "build", progress=Lines(), choices=project.lock(cluster))
    with packages.unpacked([squashfs.PACKAGE], "whole", native_arch() or "amd64", samples.ha(), host) as folder:
        yield Tools(folder)
