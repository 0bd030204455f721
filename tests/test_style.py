"""The rules that hold for every file of the project: types, lint, shell, and the direction of imports."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
BIN = Path(sys.executable).parent

# The folders of recipes/. A module imports only from its own folder and from those in lower rows.
LAYERS = [
    ["tasks"],
    ["lab", "report"],
    ["checks"],
    ["artifacts"],
    ["render"],
    ["sources"],
    ["credentials", "clusterfile", "formats"],
    ["model"],
    ["util"],
    ["installer"],
    ["agent"],
]
# The folders of recipes/nodebake/agent/, with the same rule.
AGENT_LAYERS = [
    ["__main__"],
    ["cli"],
    ["update"],
    ["install", "metrics"],
    ["status"],
    ["controller", "content", "etcd", "helpers"],
    ["kube"],
    ["host"],
    ["protocol"],
]

# Words that confuse readers, and the usual words. "There is no file" is plain English, "this is no file" is not.
UNUSUAL_WORDS = {
    r"anew|afresh": "again",
    r"(?<!doit )desks?": "build host",
    r"mend(s|ed|ing)?": "correct, repair",
    r"to be had": "available",
    r"told": "reported",
    r"(?<!here )(is|are) no(?! longer)": "is not a",
}
VAGUE_NAMES = {"each", "found", "given", "known", "made", "one", "own", "there", "told"}


@pytest.mark.parametrize(
    "command",
    [
        ("ruff", "check", "."),
        ("ruff", "format", "--check", "."),
        ("codespell",),
        ("mypy",),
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


@cache
def python_programs() -> dict[Path, ast.Module]:
    """Return the syntax tree of each Python file."""
    return {path: ast.parse(path.read_text()) for path in files() if path.suffix == ".py"}


def place(path: Path, line: int) -> str:
    return f"{path.relative_to(ROOT)}:{line}"


def test_texts_use_the_usual_words() -> None:
    unusual = []
    for path in files():
        if path.suffix in (".sum", ".txt") or path == Path(__file__):
            continue
        for number, line in enumerate(path.read_text().splitlines(), start=1):
            for pattern, usual in UNUSUAL_WORDS.items():
                if match := re.search(rf"\b({pattern})\b", line, re.IGNORECASE):
                    unusual.append(f"{place(path, number)}: {match[0]}: write {usual}")
    assert unusual == []


def test_docstrings_begin_with_a_verb_or_a_noun() -> None:
    pattern = re.compile(r"(What|Whatever|Whether|Who|Whoever|Of)\b")
    assert [
        f"{place(path, getattr(node, 'lineno', 1))}: {text.splitlines()[0]}"
        for path, tree in python_programs().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef)
        and pattern.match(text := ast.get_docstring(node) or "")
    ] == []


def test_variables_are_named_for_what_they_hold() -> None:
    variables = [
        (path, node.lineno, node.arg if isinstance(node, ast.arg) else node.id)
        for path, tree in python_programs().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.arg) or (isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    ]
    assert [f"{place(path, line)}: {name}" for path, line, name in variables if name in VAGUE_NAMES] == []


@cache
def imports_of(path: Path) -> set[str]:
    """The modules of ours that a file imports, inside functions too, without the leading `recipes.`."""
    imports: set[str] = set()
    for statement in ast.walk(python_programs()[path]):
        if isinstance(statement, ast.Import):
            imports |= {
                alias.name.removeprefix("recipes.") for alias in statement.names if alias.name.startswith("recipes.")
            }
        elif isinstance(statement, ast.ImportFrom):
            folder = path.parts[: -statement.level] if statement.level else ROOT.parts
            base = Path(*folder, *(statement.module or "").split(".")).relative_to(ROOT)
            if base.parts[:1] == ("recipes",):
                names = [base / alias.name for alias in statement.names]
                used = {name if (ROOT / name).with_suffix(".py").exists() else base for name in names}
                imports |= {".".join(name.parts[1:]) for name in used}
    return imports


def modules() -> dict[str, Path]:
    """Return the files of recipes/ by module name, without the leading `recipes.`."""
    paths = (path for path in (ROOT / "recipes").rglob("*.py") if path.name != "__init__.py")
    return {path.relative_to(ROOT / "recipes").with_suffix("").as_posix().replace("/", "."): path for path in paths}


def test_imports_form_no_cycle() -> None:
    """Imports inside of functions count too."""
    TopologicalSorter({name: imports_of(path) for name, path in modules().items()}).prepare()


@pytest.mark.parametrize(("prefix", "layers"), [("", LAYERS), ("agent.", AGENT_LAYERS)], ids=["recipes", "agent"])
def test_folders_import_only_from_lower_layers(prefix: str, layers: list[list[str]]) -> None:
    def folder(module: str) -> str:
        return module.removeprefix(prefix).partition(".")[0]

    depth = {name: number for number, names in enumerate(layers) for name in names}
    paths = {name: path for name, path in modules().items() if name.startswith(prefix)}
    assert set(map(folder, paths)) == set(depth), "the list of layers lacks a folder, or names one too many"
    upward_imports = [
        f"{name} imports {imported}"
        for name, path in paths.items()
        for imported in imports_of(path)
        if folder(imported) != folder(name) and depth[folder(imported)] <= depth[folder(name)]
    ]
    assert upward_imports == []


def test_the_build_host_imports_only_the_agents_protocol() -> None:
    paths = [ROOT / "dodo.py", *(path for name, path in modules().items() if not name.startswith("agent."))]
    imported = {module for path in paths for module in imports_of(path) if module.partition(".")[0] == "agent"}
    assert imported
    assert {module for module in imported if not module.startswith("agent.protocol.")} == set()


def test_only_the_content_service_needs_the_http_server() -> None:
    """Only the payload of control planes has cheroot. A worker's daemon that imports it cannot start."""
    imports = {name: imports_of(path) for name, path in modules().items()}
    servers = {
        name for name, path in modules().items() if re.search(r"^(from|import) cheroot", path.read_text(), re.MULTILINE)
    }
    for name in TopologicalSorter(imports).static_order():
        if imports.get(name, set()) & servers:
            servers.add(name)
    assert {name.rpartition(".")[0] for name in servers} == {"agent.content"}


def test_packages_do_not_list_their_files() -> None:
    """Such a list is out of date after the next move."""
    packages = (ROOT / "recipes").rglob("__init__.py")
    assert [path for path in packages if re.search(r"^ +\w+(\.py|/) ", path.read_text(), re.MULTILINE)] == []


def test_the_product_needs_no_tests() -> None:
    programs = [path for path in files() if path.suffix == ".py" and path.relative_to(ROOT).parts[0] != "tests"]
    assert ROOT / "dodo.py" in programs
    assert [path for path in programs if re.search(r"^ *(from|import) tests\b", path.read_text(), re.MULTILINE)] == []


def test_only_the_plugin_imports_doit() -> None:
    users = [
        path
        for path in (ROOT / "recipes").rglob("*.py")
        if "import doit" in path.read_text() or "from doit" in path.read_text()
    ]
    assert {path.parent.name for path in users} == {"doit_plugin"}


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
