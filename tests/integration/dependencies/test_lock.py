"""Test requirements.txt: complete, within the version ranges of pyproject.toml, and installable with hashes only."""

import re
import subprocess
import tomllib
from collections.abc import Iterator
from importlib.metadata import requires, version
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.dependencies.environments import LOCK, locked_environment

pytestmark = pytest.mark.built
ROOT = Path(__file__).parents[3]
DECLARED = tomllib.loads((ROOT / "pyproject.toml").read_text())


def locked() -> dict[str, tuple[str, list[str]]]:
    """Return the locked packages: name -> version and the SHA-256 of each accepted file."""
    text = LOCK.read_text().replace("\\\n", " ")
    packages = {}
    for line in text.splitlines():
        if line.startswith("#"):
            continue
        match = re.fullmatch(r"([a-z0-9-]+)==(\S+)( ; [^-]+?)?((?: +--hash=sha256:[0-9a-f]{64})+)", line)
        assert match, f"not locked by hash: {line[:100]}"
        packages[match[1]] = (match[2], re.findall("sha256:([0-9a-f]{64})", match[4]))
    return packages


def dependencies(requirement: Requirement) -> Iterator[Requirement]:
    """Yield a requirement and all its dependencies in this environment, as the installed packages declare them."""
    seen: set[str] = set()
    pending = [requirement]
    while pending:
        current = pending.pop()
        yield current
        if str(current) in seen:
            continue
        seen.add(str(current))
        extras = current.extras or {""}
        for text in requires(current.name) or ():
            dependency = Requirement(text)
            marker = dependency.marker
            if marker is None or any(marker.evaluate({"extra": extra}) for extra in extras):
                pending.append(dependency)


def declared() -> list[Requirement]:
    return [Requirement(text) for text in DECLARED["project"]["dependencies"]]


def test_all_dependencies_are_locked_within_their_ranges() -> None:
    lock = locked()
    closure = [dependency for requirement in declared() for dependency in dependencies(requirement)]
    assert len({dependency.name for dependency in closure}) > 20
    for dependency in closure:
        name = canonicalize_name(dependency.name)
        assert name in lock, f"{name} is not locked: renew the lock (.github/INTERNALS.md)"
        assert dependency.specifier.contains(lock[name][0]), f"{dependency} is required, {lock[name][0]} is locked"
        assert dependency.specifier.contains(version(name)), f"{name} is installed in a version outside of {dependency}"


def test_build_dependencies_are_locked() -> None:
    lock = locked()
    assert {*DECLARED["build-system"]["requires"]} <= {*DECLARED["dependency-groups"]["build"]} <= set(lock)


def test_the_lock_names_no_index_and_has_files_for_all_platforms() -> None:
    assert "://" not in LOCK.read_text()
    assert all(len(files) == len(set(files)) for _, files in locked().values())
    assert len(locked()["cryptography"][1]) > 10, "the lock must have a file for each platform, and the source"


def test_a_new_environment_can_be_installed_with_hashes_only(tmp_path: Path) -> None:
    python = locked_environment(tmp_path / "venv")
    pip: list[str | Path] = [python, "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*pip, "--no-deps", "--no-build-isolation", "--no-index", "-e", ROOT], check=True)
    subprocess.run([python, "-m", "pip", "check"], check=True)
    tasks = subprocess.run([python, "-m", "doit", "list"], cwd=ROOT, capture_output=True, text=True)
    assert tasks.returncode == 0 and "binaries" in tasks.stdout, tasks.stderr
