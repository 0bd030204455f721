"""Build the wheel, install it in a new environment, and use it in an operator's own folders."""

import json
import os
import re
import shutil
import subprocess
import zipfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.conftest import REMEMBERED, ROOT, copy_project
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import sha256, tasks_in
from tests.support.cache import DOWNLOADS
from tests.support.dependencies.environments import locked_environment

pytestmark = [pytest.mark.built, pytest.mark.gate]
SETTINGS = ("subnet=192.168.10.0/24", "interface=eno1", "controlPlanes=1")
OTHER_DODO = 'def task_hello():\n    """greet"""\n    return {"actions": ["echo hello >greeting"]}\n'


@dataclass(frozen=True)
class Installation:
    """An environment with the wheel, and a user with an own home folder.

    Attributes:
        checkout: The copy of the project from which the wheel was built.
    """

    checkout: Path
    wheel: Path
    venv: Path
    home: Path

    @property
    def cache(self) -> Path:
        return self.home / ".cache" / "nodebake"

    def run(self, folder: Path, *command: str | Path, code: int = 0, **environment: str) -> str:
        """Run a program of the environment as its user, check the exit code, and return the output."""
        done = subprocess.run(
            [self.venv / "bin" / command[0], *command[1:]],
            cwd=folder,
            env={"HOME": str(self.home), "PATH": os.environ["PATH"], **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert done.returncode == code, done.stdout
        assert "Traceback" not in done.stdout
        return done.stdout

    def new_site(self, name: str) -> Path:
        """Create a site whose cluster uses the cached components, but takes programs out of Debian's packages again."""
        self.run(self.home, "doit", "new", name, *SETTINGS)
        site = self.home / name
        edit(site / f"{name}.yaml", "media: {type: thin}")  # saves gigabytes
        pins = json.loads(REMEMBERED.read_text()) | {"cluster": {}, "runtime": {}}
        (site / f"{name}.lock").write_text(json.dumps(pins))
        return site


def modification_times(folder: Path) -> dict[Path, int]:
    """Return the times of all files below a folder, except Python's compiled modules.

    A link has its own time: the cache links to the tests' common cache, in which parallel tests replace files.
    """
    files = [path for path in folder.rglob("*") if path.is_file() and path.suffix != ".pyc"]
    return {path: path.lstat().st_mtime_ns for path in files}


def artifacts(build: Path) -> dict[str, str]:
    """Return the SHA-256 of each file that machines or administrators get."""
    patterns = ("nodes/*", "payloads/*.json", "*/*.iso", "*/*.cdx.json", "*.conf", "*.tar.gz")
    return {str(path.relative_to(build)): sha256(path) for pattern in patterns for path in build.glob(pattern)}


@pytest.fixture(scope="module")
def installation(warm_cache: None, module_path: Path) -> Installation:
    folder = module_path / "wheel"
    checkout = copy_project(folder / "checkout").root
    for name in ("README.md", ".gitignore"):
        shutil.copy(ROOT / name, checkout)
    pip: list[str | Path] = [locked_environment(folder / "venv"), "-m", "pip", "--quiet"]
    store = checkout / "recipes/clusters/ha.yaml.secrets"  # as after a build of the sample
    store.mkdir()
    (store / ".gitignore").write_text("*\n")
    (store / "signing.key").write_text("secret\n")
    offline = ["--no-index", "--no-build-isolation"]
    subprocess.run([*pip, "wheel", *offline, "--no-deps", "--wheel-dir", folder, checkout], check=True)
    [wheel] = folder.glob("*.whl")
    subprocess.run([*pip, "install", *offline, wheel], check=True)
    installation = Installation(checkout, wheel, folder / "venv", folder / "home of an operator")
    unfinished = shutil.ignore_patterns("builds", "locks", "partial", "temp")
    shutil.copytree(DOWNLOADS, installation.cache, copy_function=os.symlink, ignore=unfinished)
    for runtime in json.loads(REMEMBERED.read_text())["runtime"].values():  # so that the builds have something to add
        (installation.cache / "sha256" / runtime["sha256"]).unlink(missing_ok=True)
    return installation


@dataclass(frozen=True)
class Sites:
    """Two sites, in which `doit` and `doit node:worker-3` ran at the same time.

    Attributes:
        output: The output of `doit node:worker-3`.
        installed: The times of the environment's files before the builds.
    """

    complete: Path
    one_worker: Path
    output: str
    installed: dict[Path, int]


@pytest.fixture(scope="module")
def sites(installation: Installation) -> Sites:
    installed = modification_times(installation.venv)
    complete = installation.new_site("fra1")
    one_worker = installation.new_site("ams1")
    with ThreadPoolExecutor() as pool:
        first = pool.submit(installation.run, complete, "doit")
        output = installation.run(one_worker, "doit", "node:worker-3")
        first.result()
    return Sites(complete, one_worker, output, installed)


def test_the_wheel_has_the_projects_files_and_no_secret_store(installation: Installation) -> None:
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True).split()
    expected = {re.sub("^recipes(/nodebake)?", "nodebake", name) for name in listed if name.startswith("recipes/")}
    expected |= {f"nodebake/{name}" for name in listed if name.startswith(("overlays/", "dodo.py"))}
    expected.remove("nodebake/Containerfile")  # it builds from a checkout
    with zipfile.ZipFile(installation.wheel) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == expected
    links = [name for name in listed if (ROOT / name).is_symlink()]
    assert links == [], "a wheel has a copy in place of each link"


def test_two_sites_build_at_the_same_time_with_one_cache(installation: Installation, sites: Sites) -> None:
    seeds = sorted(path.stem for path in sites.complete.glob("build/fra1/seeds/*"))
    assert seeds == ["control-1", "worker-1", "worker-2", "worker-3"]
    assert [path.stem for path in sites.one_worker.glob("build/ams1/seeds/*")] == ["worker-3"]
    assert "build/ams1/seeds" in sites.output
    for site in (sites.complete, sites.one_worker):
        assert (site / "build/downloads").resolve() == installation.cache
    assert [path for path in installation.cache.glob("sha256/*") if not path.is_symlink()], "the builds added files"
    assert "worker-3" in installation.run(sites.one_worker, "doit", "verify", "build/ams1/seeds/worker-3.iso")


def test_builds_write_only_their_site_its_key_and_the_cache(installation: Installation, sites: Sites) -> None:
    assert modification_times(installation.venv) == sites.installed
    assert {path.name for path in installation.home.iterdir()} == {".cache", ".local", "ams1", "fra1"}
    local = installation.home / ".local"
    assert {path.parent for path in local.rglob("*") if path.is_file()} == {local / "share/nodebake/keys"}
    assert list(installation.cache.parent.iterdir()) == [installation.cache]


def test_git_sees_neither_artifacts_nor_plain_secrets(sites: Sites, tmp_path: Path) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    git = ["git", f"--git-dir={tmp_path}/.git", f"--work-tree={sites.complete}"]
    listed = subprocess.check_output(
        [*git, "ls-files", "--others", "--exclude-standard"], cwd=sites.complete, text=True
    )
    assert {".gitignore", "dodo.py", "doit.cfg", "fra1.yaml", "fra1.id", "fra1.history", "fra1.lock"} <= set(
        listed.split()
    )
    assert re.findall(r"^build/.*|.*\.(?:key|pyc)$", listed, re.MULTILINE) == []


def test_the_checkout_builds_the_same_bytes_as_the_wheel(installation: Installation, sites: Sites) -> None:
    checkout = installation.checkout
    shutil.copytree(sites.complete, checkout / "copy", ignore=shutil.ignore_patterns("build"))
    (checkout / "build/downloads").unlink()
    (checkout / "build/downloads").symlink_to(installation.cache)
    help_text = installation.run(checkout, "python", "-m", "doit", "help", PYTHONPATH="recipes")
    assert "Documentation: recipes/docs/" in help_text, "Python imports the checkout's code, not the wheel's"
    installation.run(checkout, "python", "-m", "doit", "cluster=copy/fra1.yaml", PYTHONPATH="recipes")
    from_wheel = artifacts(sites.complete / "build/fra1")
    assert {"seeds/control-1.iso", "boot-amd64/boot.iso", "payloads/worker-amd64.json", "admin.conf"} <= set(from_wheel)
    assert artifacts(checkout / "build/fra1") == from_wheel


def test_clean_in_one_site_leaves_the_cache_and_the_other_site(installation: Installation, sites: Sites) -> None:
    site = installation.home.with_name("ams1")
    shutil.copytree(sites.one_worker, site, symlinks=True)
    cached = modification_times(installation.cache)
    assert list(site.glob("build/ams1/seeds/*"))
    installation.run(site, "doit", "clean")
    assert list(site.glob("build/ams1/seeds/*")) == []
    assert modification_times(installation.cache) == cached
    assert tasks_in(installation.run(sites.complete, "doit")) == set()


def test_a_site_can_be_named_from_another_folder(installation: Installation, sites: Sites, tmp_path: Path) -> None:
    for folder in (tmp_path, sites.one_worker):  # without Nodebake's configuration, and with it
        output = installation.run(folder, "doit", "-f", sites.complete / "dodo.py", "node:worker-1")
        assert "build/fra1/seeds" in output
    assert list(tmp_path.iterdir()) == []
    assert not (sites.one_worker / "build/fra1").exists()


def test_messages_do_not_assume_the_checkout(installation: Installation, sites: Sites, tmp_path: Path) -> None:
    (tmp_path / "empty.yaml").touch()
    output = installation.run(sites.complete, "doit", "help")
    output += installation.run(sites.complete, "doit", f"cluster={tmp_path}/empty.yaml", code=3)
    paths = [Path(text.rstrip(".")) for text in re.findall(r"\S*(?:recipes|nodebake)/(?:docs|clusters)\S*", output)]
    assert [path.is_relative_to(installation.venv) and path.exists() for path in paths] == [True, True]


def test_the_lab_of_a_wheel_has_its_programs_and_keeps_its_disks_in_the_site(
    installation: Installation, tmp_path: Path
) -> None:
    code = "from nodebake.builder.lab import container, host; print(host.LAB); print(container.SHIMS)"
    disks, shims = map(Path, installation.run(tmp_path, "python", "-c", code).splitlines())
    assert disks == tmp_path / "build/lab"
    assert shims.is_relative_to(installation.venv) and os.access(shims / "usr/local/sbin/mount", os.X_OK)


@pytest.mark.needs("root")
def test_sudo_gives_new_files_in_the_shared_cache_to_the_user(installation: Installation, tmp_path: Path) -> None:
    site = tmp_path / "fra1"
    installation.run(tmp_path, "doit", "new", site, *SETTINGS)
    installation.run(site, "doit", "list", HOME=str(tmp_path))
    for folder in (site, tmp_path / ".cache"):
        os.chown(folder, 1000, 1000)
    download = tmp_path / ".cache/nodebake/download"
    download.touch()
    installation.run(site, "doit", "list", SUDO_UID="1000", SUDO_GID="1000")
    assert download.stat().st_uid == 1000


def test_another_doit_project_works_as_before(installation: Installation, tmp_path: Path) -> None:
    (tmp_path / "dodo.py").write_text(OTHER_DODO)
    assert installation.run(tmp_path, "doit") == ".  hello\n"
    assert (tmp_path / "greeting").exists()
    assert installation.run(tmp_path, "doit", "list") == "hello   greet\n"
    assert "hello" in installation.run(tmp_path, "doit", "info", "hello", code=1)  # 1: it is not up to date
    assert "Nodebake" not in installation.run(tmp_path, "doit", "--version")
    output = installation.run(tmp_path, "python", "-X", "importtime", "-m", "doit", "help")
    assert " forget " in output and "create a site" in output
    assert "pydantic" not in output, "listing the command new must not import the rest of Nodebake"
    assert not (tmp_path / "build").exists()
