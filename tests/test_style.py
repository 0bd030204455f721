"""The rules that hold for every file of the project: types, lint, shell, and the direction of imports."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.machines.machine_python import OLDEST_VERSION, ON_OWN_PYTHON, PAYLOAD_VERSION, PLUGIN

ROOT = Path(__file__).parent.parent
BIN = Path(sys.executable).parent
ON_MACHINES = [f"recipes/nodebake/{name}" for name in ("agent", "installer", "protocol", "kubectl_plugin.py")]
ON_OLDEST = [str(path.relative_to(ROOT)) for path in (*ON_OWN_PYTHON, PLUGIN)]


@pytest.mark.parametrize(
    "command",
    [
        ("ruff", "check", "."),
        ("ruff", "format", "--check", "."),
        ("codespell",),
        ("lint-imports", "--no-cache"),
        ("mypy",),
        pytest.param(("mypy", f"--python-version={PAYLOAD_VERSION}", *ON_MACHINES), marks=pytest.mark.slow),
        pytest.param(("mypy", f"--python-version={OLDEST_VERSION}", *ON_OLDEST), marks=pytest.mark.slow),
    ],
    ids=" ".join,
)
def test_linters_find_nothing(command: tuple[str, ...]) -> None:
    done = subprocess.run([BIN / command[0], *command[1:]], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def files() -> list[Path]:
    """Return all files of the project, without what git ignores."""
    listed = subprocess.run(["git", "ls-files", "-co", "--exclude-standard", "-z"], cwd=ROOT, capture_output=True)
    return [path for name in listed.stdout.decode().split("\0") if name and (path := ROOT / name).is_file()]


def shell_programs() -> list[Path]:
    return [path for path in files() if path.read_bytes()[:40].startswith((b"#!/bin/sh", b"#!/usr/bin/env bash"))]


def test_shell_programs_are_clean() -> None:
    programs = shell_programs()
    assert programs
    done = subprocess.run([BIN / "shellcheck", *programs], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_packages_do_not_list_their_files() -> None:
    """Such a list is out of date after the next move."""
    packages = (ROOT / "recipes").rglob("__init__.py")
    assert [path for path in packages if re.search(r"^ +\w+(\.py|/) ", path.read_text(), re.MULTILINE)] == []


def test_docstrings_begin_with_a_verb_or_a_name() -> None:
    """Write "Return whether ..." or "The origin of ...". A clause alone, such as "What is left", reads as a riddle."""
    clause = re.compile(r"(What|Whatever|Whether|Which|Who|Whom|Whose|Where|When|Why|How|Of)\b")
    documented = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    riddles = [
        f"{path.relative_to(ROOT)}:{node.body[0].lineno}"
        for path in files()
        if path.suffix == ".py"
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, documented) and clause.match(ast.get_docstring(node) or "")
    ]
    assert riddles == []


def test_the_top_level_is_as_fixed() -> None:
    listed = subprocess.run(["git", "ls-files", "-co", "--exclude-standard", "-z"], cwd=ROOT, capture_output=True)
    tops = {name.split("/")[0] for name in listed.stdout.decode().split("\0") if name}
    assert {top for top in tops if not top.startswith(".")} <= {
        "dodo.py",
        "pyproject.toml",
        "README.md",
        "recipes",
        "overlays",
        "build",
        "tests",
    }
