"""Shared fixtures: copies of this project in temporary folders, in which whole clusters are baked from real components.

All copies use this project's cache of components (build/downloads), because filling it takes half an hour.
build/tests/choices.json records which versions are in the cache, as a cluster's secret store does.
"""

from __future__ import annotations

import logging
import os
import shutil
import subprocess
import sys
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from recipes.agent.host.log import AGENT_LOGGER
from recipes.formats import squashfs
from recipes.sources.build_host import BuildHost
from recipes.sources.debian import packages
from recipes.sources.golang import native_arch
from recipes.sources.records import read_fetched
from recipes.util.progress import Lines
from recipes.util.statefile import StateFile
from tests.support import results, samples
from tests.support.needs import programs_required, require

ROOT = Path(__file__).parent.parent
os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"  # missing in an ordinary user's PATH
REMEMBERED = ROOT / "build" / "tests" / "choices.json"
# By default, Hypothesis fails a test if an example is slow, unless the variable CI is set. That happens on a busy
# computer, and in a new clone, where Hypothesis first builds its table of Unicode characters.
settings.register_profile(
    "untimed",
    settings(),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
settings.load_profile("untimed")


@pytest.fixture(autouse=True)
def _reset_agent_logging() -> Generator[None]:
    """Undo the agent's logging configuration, whose handler writes to the captured output of one test."""
    yield
    logger = logging.getLogger(AGENT_LOGGER)
    logger.handlers = []
    logger.setLevel(logging.NOTSET)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-golden", action="store_true", help="write tests/golden and the reference of commands")
    parser.addoption("--record", action="store_true", help="record passes of long tests in tests/lab/results.md")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.record:
        config.pluginmanager.register(results.Recorder())


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int | None:
    """Use all cores for folders of quick tests, and one process otherwise.

    Tests with real components or machines share these, and starting workers takes longer than a single file.
    """
    is_quick = config.option.markexpr in config.getini("addopts")
    return None if is_quick and any(Path(argument).is_dir() for argument in config.args) else 0


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark tests of tests/lab with `lab`, and tests that need real components or compile Go programs with `built`.

    The tests of tests/lab are also `long`, except the test of a cluster's life.
    """
    for item in items:
        if {"baked", "binaries", "go", "unsquashfs"} & set(getattr(item, "fixturenames", ())):
            item.add_marker("built")
        if ROOT / "tests" / "lab" in item.path.parents:
            item.add_marker("lab")
            if item.path.name != "test_lifecycle.py":
                item.add_marker("long")
        if item.get_closest_marker("long"):
            hours = 2 if item.get_closest_marker("vm") else 1
            item.add_marker(pytest.mark.timeout(hours * 3600))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    if (cores := results.required_cores(item)) > len(os.sched_getaffinity(0)):
        pytest.skip(f"this test needs {cores} cores: run it on a larger host")
    for marker in item.iter_markers("needs"):
        require(*marker.args)
    with programs_required():
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    with programs_required():
        yield


@dataclass(frozen=True)
class Project:
    """A copy of this project with its own build/ folder. Only the cache of components is shared."""

    root: Path

    @property
    def clusters(self) -> Path:
        return self.root / "recipes" / "clusters"

    def doit(self, *words: str, fails: bool = False, **environment: str) -> subprocess.CompletedProcess[str]:
        """Run doit in this copy, and assert that it succeeds. The result's stdout includes stderr.

        fails: assert that it fails instead
        environment: additional environment variables
        """
        done = subprocess.run(
            self.command(*words),
            cwd=self.root,
            env={**os.environ, **environment},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert (done.returncode != 0) == fails, done.stdout
        return done

    def command(self, *words: str) -> list[str]:
        return [sys.executable, "-m", "doit", *words]

    def remember(self, cluster: str) -> None:
        """Copy choices.json to a cluster's secret store, so that doit uses the cached components."""
        store = self.clusters / f"{cluster}.yaml.secrets"
        store.mkdir(mode=0o700, exist_ok=True)
        if REMEMBERED.exists():
            shutil.copyfile(REMEMBERED, store / "choices.json")
            (store / "choices.json").chmod(0o600)


def copy_project(root: Path) -> Project:
    """Copy this project's files to a folder, without the results of earlier bakes."""
    listed = subprocess.run(["git", "ls-files", "-co", "--exclude-standard", "-z"], cwd=ROOT, capture_output=True)
    for name in filter(None, listed.stdout.decode().split("\0")):
        if name.split("/")[0] in ("dodo.py", "pyproject.toml", "recipes", "overlays") and (ROOT / name).exists():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, root / name, follow_symlinks=False)
    (ROOT / "build" / "downloads").mkdir(parents=True, exist_ok=True)
    (root / "build").mkdir()
    (root / "build" / "downloads").symlink_to(ROOT / "build" / "downloads")
    return Project(root)


@pytest.fixture(scope="session")
def baked(tmp_path_factory: pytest.TempPathFactory) -> Project:
    """A project with the sample cluster `ha`, baked from real components. Tests must not change it: use `rebaking`."""
    project = copy_project(tmp_path_factory.mktemp("baked"))
    project.remember("ha")
    project.doit()
    REMEMBERED.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(project.clusters / "ha.yaml.secrets" / "choices.json", REMEMBERED)
    return project


@pytest.fixture
def rebaking(baked: Project, tmp_path: Path) -> Project:
    """A copy of the baked project that a test may change, with its secret store and build state.

    Files below build/ are hard links, except the build state.
    """
    subprocess.run(["cp", "-al", baked.root, tmp_path / "copy"], check=True)
    copy = tmp_path / "copy"
    for folder in (copy / "recipes", copy / "overlays"):  # a test edits these, so they must not be hard links
        fresh = folder.with_name(f"{folder.name}.fresh")
        shutil.copytree(folder, fresh, symlinks=True)
        shutil.rmtree(folder)
        fresh.rename(folder)
    for state in (copy / "build").glob("*/.state.db*"):
        copy_of_state = state.with_name(f"{state.name}.own")
        shutil.copy2(state, copy_of_state)
        copy_of_state.rename(state)
    return Project(copy)


@pytest.fixture(scope="session")
def unsquashfs(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The first words of a command that reads payload images. It is Debian's, and comes with mksquashfs."""
    folder = tmp_path_factory.mktemp("squashfs-tools") / "files"
    host = BuildHost(build=ROOT / "build", progress=Lines(), choices=StateFile(REMEMBERED))
    with packages.unpacked([squashfs.PACKAGE], "whole", native_arch() or "amd64", samples.ha(), host) as tools:
        shutil.copytree(tools, folder, symlinks=True)
    loader = next(folder.glob("usr/lib/*/ld-linux-*.so.*"))
    return [str(loader), "--library-path", str(loader.parent), str(folder / "usr/bin/unsquashfs")]


@pytest.fixture(scope="session")
def binaries(baked: Project, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the programs of all components, including those that are otherwise only in images."""
    folder = tmp_path_factory.mktemp("programs")
    for file in read_fetched(baked.root / "build" / "ha" / "binaries" / "amd64.json"):
        shutil.copyfile(file.path, folder / file.name)
        (folder / file.name).chmod(0o755)
    return folder
