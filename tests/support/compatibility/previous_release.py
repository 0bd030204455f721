"""Run an earlier release of Nodebake, to compare it with the working tree or to take over its site."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.conftest import ROOT, Project

_SOURCES = ("dodo.py", "overlays", "pyproject.toml", "recipes/docs", "recipes/nodebake")


@dataclass(frozen=True)
class Release:
    """A release in the Git history. It builds with its own components, which are compiled if the cache lacks them."""

    version: str
    commit: str

    def extract(self, folder: Path) -> None:
        """Write all files of the release, with its tests, to a new folder."""
        folder.mkdir()
        _unpack(self._archive(), folder)

    @contextmanager
    def installed(self, project: Project) -> Iterator[None]:
        """Replace a project's Nodebake with the release until the block ends. Its sites and build/ stay."""
        archive = self._archive(*_SOURCES)
        with tempfile.TemporaryDirectory(dir=project.root) as temporary:
            current = Path(temporary, "current")
            _move_sources(project.root, current)
            _unpack(archive, project.root)
            try:
                yield
            finally:
                _move_sources(project.root, Path(temporary, "previous"))
                _move_sources(current, project.root)

    def _archive(self, *paths: str) -> bytes:
        result = subprocess.run(["git", "archive", self.commit, *paths], cwd=ROOT, capture_output=True)
        if result.returncode:
            pytest.fail(
                f"cannot read release {self.version}, commit {self.commit}: {result.stderr.decode().strip()}\n"
                "  -> this test needs the Git history. In a shallow clone, run: git fetch --unshallow",
                pytrace=False,
            )
        return result.stdout


# Each release adds a line: see .github/RELEASING.md.
_COMMITS = {
    "0.3.0": "73d1bf070c7ef466cb30f8ba346d67936b2a35f4",
    "0.4.0": "757c8c34ebfde7bf66f1554e740af8ade93cfddd",
    "0.5.0": "ac581f0aabebd47ca1606e7c145303a7c53e311a",
}
RELEASES = {version: Release(version, commit) for version, commit in _COMMITS.items()}
PREVIOUS = list(RELEASES.values())[-1]


def _unpack(archive: bytes, folder: Path) -> None:
    # Git's archives are group-writable, and root's tar would keep that.
    subprocess.run(["tar", "x", "--no-same-permissions"], input=archive, cwd=folder, check=True)


def _move_sources(source: Path, target: Path) -> None:
    for name in _SOURCES:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.move(source / name, target / name)
