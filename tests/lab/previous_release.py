"""Run the previous release of Nodebake, to compare it with the working tree or to take over its site."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.conftest import ROOT, Project

# The last step of a release changes both: see .github/RELEASING.md.
COMMIT = "73d1bf070c7ef466cb30f8ba346d67936b2a35f4"
VERSION = "0.3.0"

_SOURCES = ("dodo.py", "overlays", "pyproject.toml", "recipes/docs", "recipes/nodebake")
# These come from the working tree, because older components would have to be compiled.
_COMPONENTS = (
    "recipes/nodebake/builder/sources/components.yaml",
    "recipes/nodebake/builder/sources/go-licenses.yaml",
    "recipes/nodebake/builder/sources/modules",
)


def extract(folder: Path) -> None:
    """Write all files of the previous release, with its tests, to a new folder."""
    folder.mkdir()
    subprocess.run(["tar", "x", "--no-same-permissions"], input=_git("archive", COMMIT), cwd=folder, check=True)


@contextmanager
def installed(project: Project) -> Iterator[None]:
    """Replace a project's Nodebake with the previous release until the block ends. Its sites and build/ stay."""
    archive = _git("archive", COMMIT, *_SOURCES, *(f":(exclude){path}" for path in _COMPONENTS))
    with tempfile.TemporaryDirectory(dir=project.root) as temporary:
        current = Path(temporary, "current")
        _move_sources(project.root, current)
        # Git's archives are group-writable, and root's tar would keep that.
        subprocess.run(["tar", "x", "--no-same-permissions"], input=archive, cwd=project.root, check=True)
        subprocess.run(["cp", "--archive", "--parents", *_COMPONENTS, project.root], cwd=current, check=True)
        try:
            yield
        finally:
            _move_sources(project.root, Path(temporary, "previous"))
            _move_sources(current, project.root)


def _move_sources(source: Path, target: Path) -> None:
    for name in _SOURCES:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.move(source / name, target / name)


def _git(*arguments: str) -> bytes:
    result = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True)
    if result.returncode:
        pytest.fail(
            f"cannot read the previous release, commit {COMMIT}: {result.stderr.decode().strip()}\n"
            "  -> this test needs the Git history. In a shallow clone, run: git fetch --unshallow",
            pytrace=False,
        )
    return result.stdout
