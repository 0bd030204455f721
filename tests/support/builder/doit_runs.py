"""Run doit for one cluster in a copy of the project, and find out what it has built."""

import hashlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.formats.update_directory import files_of
from tests.conftest import Project

KINDS = (
    "binaries",
    "boot",
    "admin",
    "disk",
    "images",
    "node",
    "os",
    "packages",
    "payload",
    "schema",
    "volume",
)


@dataclass(frozen=True)
class BuildHost:
    """A project and one cluster in it."""

    project: Project
    name: str

    @property
    def file(self) -> Path:
        return self.project.clusters / f"{self.name}.yaml"

    @property
    def store(self) -> Path:
        return self.file.with_name(f"{self.file.name}.secrets")

    @property
    def build(self) -> Path:
        return self.project.root / "build" / self.name

    def doit(self, *words: str, fails: bool = False, **environment: str) -> str:
        """Run doit and return its output, which must not contain a traceback."""
        output = self.project.doit(*words, f"cluster={self.file}", fails=fails, **environment).stdout
        assert "Traceback" not in output
        return output

    def json(self, *words: str) -> tuple[int, Any]:
        """Run a command with --json. Return its exit code, and its standard output, which must be JSON."""
        command = self.project.command(*words, "--json", f"cluster={self.file}")
        done = subprocess.run(command, cwd=self.project.root, capture_output=True, text=True)
        assert "Traceback" not in done.stderr, done.stderr
        return done.returncode, json.loads(done.stdout)

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start doit in its own process group, as a shell does. It reacts to SIGINT, even if pytest ignores SIGINT."""
        return subprocess.Popen(
            ["env", "--default-signal=INT,HUP", *self.project.command(*words, f"cluster={self.file}")],
            cwd=self.project.root,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def finish(self, process: subprocess.Popen[str]) -> str:
        """Wait for a started doit, and return its output. Kill it if it hangs, because others would wait for it."""
        try:
            return process.communicate(timeout=600)[0]
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            pytest.fail(f"doit did not end:\n{process.communicate()[0]}")

    def times(self) -> dict[str, int]:
        """Return each artifact's modification time, which also changes if the same bytes are written again."""
        kinds = ("payloads", "nodes", "seeds")
        paths = [path for kind in kinds for path in (self.build / kind).glob("*")]
        return {path.relative_to(self.build).as_posix(): path.stat().st_mtime_ns for path in paths}

    def store_times(self) -> dict[Path, int]:
        """Return the modification time of each file in the secret store."""
        return {path: path.stat().st_mtime_ns for path in self.store.rglob("*")}

    def digests(self) -> dict[str, str]:
        return {name: sha256(self.build / name) for name in self.times()}


def sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def last_bundle(folder: Path) -> Path:
    """Return the bundle that the last `doit update` has written for the cluster with this build folder."""
    bundles = folder.with_name("updates").glob(f"{folder.name}-update-*.tar")
    return max(bundles, key=lambda path: path.stat().st_mtime_ns)


def size_with_blobs(bundle: Path) -> int:
    """Return the bytes that have to be carried for a bundle."""
    return sum(file.stat().st_size for file in (bundle, *files_of(bundle)))


def changed(before: Mapping[str, object], after: Mapping[str, object]) -> set[str]:
    return {name for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


def artifacts_of(name: str) -> set[str]:
    return {f"nodes/{name}.tar", f"seeds/{name}.iso"}


def payload_files(role: str) -> set[str]:
    return {f"payloads/{role}-amd64.{ending}" for ending in ("json", "cdx.json")}


def tasks_in(output: str) -> set[str]:
    """Return the tasks that ran, from the output of doit."""
    return set(re.findall(rf"^(?:{'|'.join(KINDS)})(?::[\w-]+)?$", output, re.MULTILINE))


@contextmanager
def edited(path: Path, change: Callable[[str], str]) -> Iterator[None]:
    """Change a file until the block ends."""
    before = path.read_text()
    after = change(before)
    assert after != before
    path.write_text(after)
    try:
        yield
    finally:
        path.write_text(before)


def add_cluster(project: Project, name: str, text: str) -> BuildHost:
    """Write a cluster file, whose cluster uses the cached components."""
    build_host = BuildHost(project, name)
    build_host.file.write_text(text)
    project.remember(name)
    return build_host
