"""Shared fixtures: copies of this project in temporary folders, in which whole clusters are baked from real components.

All copies use one cache of components (tests/support/cache.py), because filling it takes 20 minutes.
build/tests/components.lock is a lock file with the versions that are in the cache. `.ci/run` renews it, because tests
can add Debian packages only while the mirror has the same versions of their libraries.
"""

import gc
import logging
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from nodebake.agent.host.log import AGENT_LOGGER
from nodebake.builder.formats import squashfs
from nodebake.builder.site import lock_file, ownership
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.sources.records import read_fetched
from nodebake.builder.util.locks import locked
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support import samples, seeds
from tests.support.cache import DOWNLOADS, TEST_CACHE
from tests.support.needs import programs_required, require

ROOT = Path(__file__).parent.parent
os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"  # missing in an ordinary user's PATH
os.environ["DOCKER_CONFIG"] = "/nonexistent"  # test servers have real hosts' names, and must not get the user's logins
os.environ["REGISTRY_AUTH_FILE"] = "/nonexistent/auth.json"
os.environ["HELM_REGISTRY_CONFIG"] = "/nonexistent/config.json"
os.environ["NETRC"] = os.devnull
# The sections of a lock file that any cluster can use.
PINS = ("charts", "checksums", "components", "debian", "definitions", "images", "os", "packages", "runtime", "tags")
REMEMBERED = ROOT / "build" / "tests" / "components.lock"
LARGE_FILE = 10 << 20  # bytes; a copy of a baked project links to files above this size
# Files with tests of real components that take longest. They start in this order, so that none is left for the end.
# Files that mostly wait alternate with files that keep a core busy.
SLOWEST_FILES = (
    "test_controller.py",
    "test_dodo.py",
    "test_etcd_healing.py",
    "test_chart_installer.py",
    "test_artifacts.py",
    "test_dodo_interruptions.py",
    "test_release_path.py",
    "test_site.py",
    "test_secrecy.py",
    "test_repeatable.py",
    "test_update_build.py",
    "test_limits_on_machine.py",
    "test_restore_claim.py",
    "test_rollback.py",
)
# By default, Hypothesis fails a test if an example is slow, unless the variable CI is set. That happens on a busy
# computer, and in a new clone, where Hypothesis first builds its table of Unicode characters.
settings.register_profile(
    "untimed",
    settings(),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
settings.load_profile("untimed")


@pytest.fixture(scope="session", autouse=True)
def _temporary_site_keys(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep generated site keys out of the user's home. All workers and their child processes use the same directory."""
    os.environ["XDG_DATA_HOME"] = str(shared_folder(tmp_path_factory, "data-home", lambda _: None))


@pytest.fixture(autouse=True)
def _reset_agent_logging() -> Generator[None]:
    """Undo the agent's logging configuration, whose handler writes to the captured output of one test."""
    yield
    logger = logging.getLogger(AGENT_LOGGER)
    logger.handlers = []
    logger.setLevel(logging.NOTSET)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-golden", action="store_true", help="write tests/golden and the manual's generated text")


def pytest_configure(config: pytest.Config) -> None:
    config.option.loadscopereorder = False  # xdist would leave files with a few slow tests for the end
    gc.set_threshold(50_000)  # with Python's default, collections take a tenth of pytest's own processor time


def pytest_report_header() -> str:
    return f"to repeat this run's simulations: SIMULATION_SEED={seeds.SEED}"


def selects_built_tests(config: pytest.Config) -> bool:
    return config.option.markexpr in ("built and not long", "built and not (gate or long)", "gate and not long")


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of worker processes, or 0 for none.

    Many tests wait for other programs, so there are more workers than cores. Tests in the lab need the whole host. For
    a single file, starting workers takes longer than they save.
    """
    if not any(Path(argument).is_dir() for argument in config.args):
        return 0
    workers = len(os.sched_getaffinity(0)) + 1
    if selects_built_tests(config):
        return min(workers, 6)  # each worker needs several gigabytes on the disk
    is_quick = config.option.markexpr in config.getini("addopts") or config.option.markexpr == "slow"
    return workers if is_quick else 0


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark tests of tests/lab with `lab`, and tests that need real components or compile Go programs with `built`.

    The tests of tests/lab are also `long`.
    """
    for item in items:
        if {"baked", "binaries", "go", "unsquashfs"} & set(getattr(item, "fixturenames", ())):
            item.add_marker("built")
        if ROOT / "tests" / "lab" in item.path.parents:
            item.add_marker("lab")
            item.add_marker("long")
        if item.get_closest_marker("long"):
            hours = 2 if item.get_closest_marker("vm") else 1
            item.add_marker(pytest.mark.timeout(hours * 3600))
    if selects_built_tests(config):
        places = {name: place for place, name in enumerate(SLOWEST_FILES)}
        items.sort(key=lambda item: places.get(item.path.name, len(places)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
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
        assert done.returncode >= 0, f"killed by signal {-done.returncode}:\n{done.stdout}"
        assert (done.returncode != 0) == fails, done.stdout
        return done

    def command(self, *words: str) -> list[str]:
        """Return doit's command line. `update` asks no mirror unless the test names `os=`: that would be slow."""
        if "update" in words and not any(word.startswith("os=") for word in words):
            words = (*words, "os=locked")
        return ["env", f"PYTHONPATH={self.root}/recipes", sys.executable, "-m", "doit", *words]

    def lock(self, cluster: str) -> StateFile:
        return lock_file.beside(self.clusters / f"{cluster}.yaml")

    def forget(self, cluster: str) -> None:
        """Remove a cluster's ID, history and lock file, so that another secret store can create a new cluster."""
        for suffix in (".id", ".history", ".lock"):
            ownership.beside(self.clusters / f"{cluster}.yaml", suffix).unlink(missing_ok=True)

    def remember(self, cluster: str) -> None:
        """Add the versions of the cached components to a cluster's lock file, so that doit uses them."""
        remembered = StateFile(REMEMBERED)
        self.lock(cluster).update({section: remembered.section(section) for section in PINS})

    def share_choices(self, cluster: str, sections: Iterable[str] = ("debian", "os", "packages", "runtime")) -> None:
        """Add sections of a built cluster's lock file to those that remember() copies.

        Otherwise each cluster resolves and unpacks the Debian packages of roles that the sample cluster lacks.
        """
        StateFile(REMEMBERED).update({section: self.lock(cluster).section(section) for section in sections})

    def clone(self, root: Path) -> Project:
        """Copy this project with its secret stores and artifacts to a new folder. The copy is up to date if this is.

        Large files are hard links: replace them, and never write into them.
        """
        shutil.copytree(self.root, root, symlinks=True, copy_function=_link_or_copy)
        for state in root.glob("build/*/.state.db"):  # with its old absolute paths, doit would pack all payloads again
            with closing(sqlite3.connect(state)) as database, database:
                database.execute("update doit set task_data = replace(task_data, ?, ?)", (f"{self.root}/", f"{root}/"))
        return Project(root)


def _link_or_copy(source: str, target: str) -> None:
    if Path(source).stat().st_size > LARGE_FILE:
        os.link(source, target)
    else:
        shutil.copy2(source, target)


def copy_project(root: Path) -> Project:
    """Copy this project's files to a folder, without the results of earlier bakes."""
    listed = subprocess.run(["git", "ls-files", "-co", "--exclude-standard", "-z"], cwd=ROOT, capture_output=True)
    for name in filter(None, listed.stdout.decode().split("\0")):
        if name.split("/")[0] in ("dodo.py", "pyproject.toml", "recipes", "overlays") and (ROOT / name).exists():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, root / name, follow_symlinks=False)
    DOWNLOADS.mkdir(parents=True, exist_ok=True)
    (root / "build").mkdir()
    (root / "build" / "downloads").symlink_to(DOWNLOADS)
    return Project(root)


def remove_folder(folder: Path) -> None:
    """Remove a folder if it exists, with its read-only subfolders.

    Files keep their modes, because they may be hard links into another project. Symbolic links are not followed.
    """
    for parent, names, _ in os.walk(folder):
        for name in names:
            if not Path(parent, name).is_symlink():
                Path(parent, name).chmod(0o700)
    if folder.exists():
        shutil.rmtree(folder)


@pytest.fixture(scope="module")
def module_path(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A folder for the large fixtures of one test file, which is removed after the file's last test.

    Other folders of tmp_path_factory stay until the run ends. With real artifacts, they would fill the disk.
    """
    folder = tmp_path_factory.mktemp(request.path.stem)
    yield folder
    remove_folder(folder)


def shared_folder(tmp_path_factory: pytest.TempPathFactory, name: str, fill: Callable[[Path], None]) -> Path:
    """Return a folder that all workers of this run share. The first worker fills it, while the others wait."""
    base = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        base = base.parent
    folder = base / name
    complete = base / f"{name}.complete"
    with locked(base / f"{name}.lock"):
        if not complete.exists():
            shutil.rmtree(folder, ignore_errors=True)  # another worker has failed
            folder.mkdir()
            fill(folder)
            complete.touch()
    return folder


@pytest.fixture(scope="session")
def baked(tmp_path_factory: pytest.TempPathFactory) -> Project:
    """A project with the sample cluster `ha`, baked from real components.

    Other workers read it at the same time. To change it or to run doit in it, use `rebaking`.
    """

    def bake(folder: Path) -> None:
        project = copy_project(folder)
        project.remember("ha")
        project.doit()
        project.share_choices("ha", ("components", "images", "debian", "os", "packages", "runtime"))

    return Project(shared_folder(tmp_path_factory, "baked", bake))


@pytest.fixture(scope="session")
def warm_cache(request: pytest.FixtureRequest) -> None:
    """Fill the cache of components if it is empty, by building the sample cluster."""
    if not REMEMBERED.exists():
        request.getfixturevalue("baked")


@pytest.fixture
def rebaking(baked: Project, tmp_path: Path) -> Iterator[Project]:
    """A copy of the baked project that a test may change, with its secret store and build state."""
    project = baked.clone(tmp_path / "copy")
    yield project
    remove_folder(project.root / "build")  # pytest keeps the folder of a failed test, and a few of them fill the disk


@pytest.fixture(scope="session")
def unsquashfs(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The first words of a command that reads payload images. It is Debian's, and comes with mksquashfs."""
    folder = tmp_path_factory.mktemp("squashfs-tools") / "files"
    host = BuildHost(build=TEST_CACHE, progress=Lines(), choices=StateFile(REMEMBERED))
    with packages.unpacked([squashfs.PACKAGE], "whole", native_arch() or "amd64", samples.ha(), host) as tools:
        shutil.copytree(tools, folder, symlinks=True)
    loader = next(folder.glob("usr/lib/*/ld-linux-*.so.*"))
    return [str(loader), "--library-path", str(loader.parent), str(folder / "usr/bin/unsquashfs")]


@pytest.fixture(scope="session")
def binaries(warm_cache: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A folder with the programs of all components, including those that are otherwise only in images."""
    with pytest.MonkeyPatch.context() as patch:
        # While another worker writes gigabytes, fsync takes so long that etcd loses its leader. Tests only kill
        # processes, which loses nothing that the kernel has buffered.
        patch.setenv("ETCD_UNSAFE_NO_FSYNC", "true")
        yield shared_folder(tmp_path_factory, "programs", copy_programs)


def copy_programs(folder: Path) -> None:
    """Copy the programs of all components to a folder."""
    with tempfile.TemporaryDirectory() as temporary:
        project = copy_project(Path(temporary))
        project.remember("ha")
        project.doit("binaries")
        for file in read_fetched(project.root / "build" / "ha" / "binaries" / "amd64.json"):
            shutil.copyfile(file.path, folder / file.name)
            (folder / file.name).chmod(0o755)
