"""Run the first step of a build in a temporary folder."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from recipes.clusterfile import validation
from recipes.credentials import store
from recipes.sources.build_host import BuildHost
from recipes.tasks import history, lock_file
from recipes.tasks.context import Build
from recipes.tasks.prepare import prepare_build
from recipes.util.progress import Lines

NOW = datetime(2026, 12, 1, tzinfo=UTC)
FILE = """\
name: ha
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1}
users: []
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11}
"""


@dataclass
class Host:
    """A build host on which only the first step of a build runs."""

    root: Path

    def file(self, name: str, text: str = FILE) -> Path:
        path = self.root / name
        path.write_text(text)
        return path

    def create_build(self, file: Path, secrets: Path | None = None) -> Build:
        store_dir = secrets or store.default_directory(file)
        build_host = BuildHost(build=self.root / "build", progress=Lines(), choices=lock_file.beside(file))
        return Build(validation.load(file, now=NOW), build_host, store_dir, NOW)

    def build(self, file: Path, secrets: Path | None = None) -> int:
        """Run the first step of a build, and return the number of the build's generation."""
        build = self.create_build(file, secrets)
        prepare_build(build)
        generation = history.generation(build)
        history.remember(build)
        return generation.number
