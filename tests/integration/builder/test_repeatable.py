"""The same inputs give the same bytes at another time, in another folder, and in another environment."""

import functools
import hashlib
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodebake.builder.sources import cache_key
from tests.conftest import Project, copy_project
from tests.support.cache import DOWNLOADS
from tests.support.security import stores

pytestmark = pytest.mark.built
NOBODY = 65534
KINDS = ("payloads/*.json", "nodes/*.tar", "seeds/*.iso", "admin.conf", "SHA256SUMS*")


def digests(project: Project, cluster: str = "ha") -> dict[str, str]:
    """Return the SHA-256 digests of a cluster's artifacts and payload records, by path below build/CLUSTER."""
    folder = project.root / "build" / cluster
    paths = sorted(path for kind in KINDS for path in folder.glob(kind) if path.is_file())
    return {path.relative_to(folder).as_posix(): digest_of(path) for path in paths}


@functools.cache
def digest_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def without_network() -> list[str]:
    """Return the first words of a command without network, or [] if this build host does not allow one."""
    for words in (["unshare", "-n"], ["unshare", "-rn"]):
        if shutil.which("unshare") and subprocess.run([*words, "true"], capture_output=True).returncode == 0:
            return words
    return []


def as_nobody() -> list[str]:
    """Return the first words of a command of another user.

    Return [] if the tests do not run as root, or if only root can run this interpreter.
    """
    words = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    if os.geteuid() != 0 or shutil.which("setpriv") is None:
        return []
    tried = subprocess.run(
        [*words, sys.executable, "-c", "import deflate, doit, zstandard"], cwd="/", capture_output=True
    )
    return words if tried.returncode == 0 else []


@dataclass(frozen=True)
class Again:
    """The second build, and what was different in its environment."""

    project: Project
    isolated: bool
    other_user: bool


@pytest.fixture(scope="module")
def again(baked: Project) -> Iterator[Again]:
    """Build a copy of the project, with the same secret store, in a different environment."""
    network = without_network()
    user = as_nobody()
    folder = Path(tempfile.mkdtemp(prefix="another place "))  # pytest's own folders are closed to other users
    try:
        root = folder / "deeper" / "nodebake ü"
        root.mkdir(parents=True)
        project = copy_project(root)
        for name in ("recipes", "overlays", "dodo.py"):  # the same state, even if somebody edits the project now
            remove = shutil.rmtree if (root / name).is_dir() else Path.unlink
            remove(root / name)
            if (baked.root / name).is_dir():
                shutil.copytree(baked.root / name, root / name, symlinks=True)
            else:
                shutil.copy2(baked.root / name, root / name)
        own_cache(root / "build" / "downloads")
        shutil.copytree(cache_key.path_for(DOWNLOADS).parent, folder / "state/nodebake")
        keys = folder / ".local/share/nodebake/keys"
        keys.mkdir(parents=True)
        shutil.copy(stores.key_of(baked.clusters / "ha.yaml.secrets"), keys)
        if user:
            for path in (folder, *folder.rglob("*")):
                if not path.is_relative_to(root / "build" / "downloads" / "sha256") or path.is_dir():
                    os.chown(path, NOBODY, NOBODY, follow_symlinks=False)
        folder.chmod(0o755)
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "XDG_STATE_HOME": str(folder / "state"),
            "PYTHONPATH": str(root / "recipes"),
            "TZ": "Asia/Kathmandu",
            "LC_ALL": "C",
            "PYTHONHASHSEED": "77",
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        mask = os.umask(0o077)
        try:
            done = subprocess.run(
                # mksquashfs uses all processors
                ["taskset", "--cpu-list", "0", *network, *user, sys.executable, "-m", "doit"],
                cwd=root,
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        finally:
            os.umask(mask)
        assert done.returncode == 0, done.stdout
        yield Again(project, isolated=bool(network), other_user=bool(user))
    finally:
        shutil.rmtree(folder)


def own_cache(downloads: Path) -> None:
    """Replace the link to the cache with folders that another user can own, and with links to the same files.

    The new cache lacks the folder derived/, so all layers are packed again.
    """
    cache = downloads.resolve()
    downloads.unlink()
    downloads.mkdir()
    shutil.copytree(cache / "verified", downloads / "verified")
    for name in ("sha256", "builds"):
        linked = subprocess.run(["cp", "-al", cache / name, downloads / name], capture_output=True)
        if linked.returncode != 0:  # another file system
            subprocess.run(["cp", "-a", "-T", cache / name, downloads / name], check=True)


def test_artifacts_are_the_same_in_another_environment(baked: Project, again: Again) -> None:
    first = digests(baked)
    second = digests(again.project)
    # 2 payloads with 2 JSON files each, 6 tarballs, 6 ISOs, admin.conf, and SHA256SUMS
    assert len(first) == 18, sorted(first)
    assert second == first
    if not again.isolated:
        pytest.skip("cannot create a network namespace: the build had a network")


def test_by_another_user(again: Again) -> None:
    if not again.other_user:
        pytest.skip("needs root, and an interpreter that other users can run")
    tarball = again.project.root / "build" / "ha" / "nodes" / "worker-1.tar"
    assert tarball.stat().st_uid == NOBODY


def test_the_umask_does_not_change_modes(baked: Project, again: Again) -> None:
    for kind in ("payloads", "nodes", "seeds"):
        for path in (baked.root / "build" / "ha" / kind).iterdir():
            other = again.project.root / "build" / "ha" / kind / path.name
            assert other.stat().st_mode == path.stat().st_mode, path.name


@pytest.mark.gate
def test_source_date_epoch_sets_all_times(rebaking: Project, baked: Project) -> None:
    folder = rebaking.root / "build" / "ha"
    names = ("payloads/worker-amd64.cdx.json", "nodes/worker-1.tar", "seeds/worker-1.iso")
    before = digests(baked)
    moment = "1600000000"
    rebaking.doit("node:worker-1", SOURCE_DATE_EPOCH=moment)
    first = {name: digest_of(folder / name) for name in names}
    assert all(first[name] != before[name] for name in names)
    with tarfile.open(folder / names[1]) as outer, tarfile.open(fileobj=outer.extractfile("node-files.tar.gz")) as tar:
        assert {member.mtime for member in tar} == {int(moment)}
    assert digest_of(folder / "payloads/worker-amd64.json") == before["payloads/worker-amd64.json"], (
        "layers have no time"
    )
    description = subprocess.run(["isoinfo", "-d", "-i", folder / names[2]], capture_output=True, text=True).stdout
    assert not description or "cidata" in description
    for name in names[1:]:
        (folder / name).unlink()
    digest_of.cache_clear()
    rebaking.doit("node:worker-1", SOURCE_DATE_EPOCH=moment, TZ="Pacific/Apia")
    assert {name: digest_of(folder / name) for name in names} == first


def test_a_wrong_source_date_epoch_is_an_error(rebaking: Project) -> None:
    output = rebaking.doit("node:worker-1", fails=True, SOURCE_DATE_EPOCH="yesterday").stdout
    assert "SOURCE_DATE_EPOCH" in output and "yesterday" in output and "Traceback" not in output
