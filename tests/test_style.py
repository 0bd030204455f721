"""The rules that hold for every file of the project: types, lint, shell, and the direction of imports."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from recipes.agent.cli import main as cli
from recipes.sources.components import load_components
from tests.support.runbook import RUNBOOK, steps

ROOT = Path(__file__).parent.parent
BIN = Path(sys.executable).parent

# The folders of recipes/. A module imports only from its own folder and from those in lower rows.
LAYERS = [
    ["tasks"],
    ["lab"],
    ["checks"],
    ["artifacts"],
    ["render"],
    ["sources"],
    ["credentials", "clusterfile", "formats"],
    ["model"],
    ["util"],
    ["agent"],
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


def imports_of(path: Path) -> set[str]:
    """The modules of ours that a file imports, inside functions too, without the leading `recipes.`."""
    imports: set[str] = set()
    for statement in ast.walk(ast.parse(path.read_text())):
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


def test_folders_import_only_from_lower_layers() -> None:
    layer = {folder: number for number, folders in enumerate(LAYERS) for folder in folders}
    paths = modules()
    assert {name.split(".")[0] for name in paths} == set(layer), (
        "a folder is missing in LAYERS, or LAYERS names one too many"
    )
    wrong = [
        f"{name} imports {used}"
        for name, path in paths.items()
        for used in imports_of(path)
        if (importing := name.split(".")[0]) != (imported := used.split(".")[0]) and layer[importing] >= layer[imported]
    ]
    assert wrong == []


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
    assert [path.name for path in users] == ["doit_plugin.py"]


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


def anchors(document: Path) -> set[str]:
    """Return the anchors that a code host gives to the headings of a document."""
    text = re.sub(r"^ *```.*?^ *```$", "", document.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).strip().lower().replace(" ", "-") for heading in headings}


def broken_links(document: Path) -> list[str]:
    """Return the links of a document that lead to no file of the project, or to no heading of it."""
    broken = []
    for link in re.findall(r"\]\(([^)\s]+)\)|(?:src|srcset|href)=\"([^\"]+)\"", document.read_text()):
        path, _, anchor = "".join(link).partition("#")
        if path.startswith(("https:", "http:")):
            continue
        target = (document.parent / path).resolve() if path else document
        is_there = target.exists() and target.is_relative_to(ROOT)
        if not is_there or (anchor and anchor not in anchors(target)):
            broken.append(f"{document.relative_to(ROOT)}: {''.join(link)}")
    return broken


def test_links_in_documents_lead_somewhere() -> None:
    documents = [path for path in files() if path.suffix == ".md"]
    assert ROOT / "README.md" in documents
    assert [link for document in documents for link in broken_links(document)] == []


def test_the_readme_stays_short_and_current() -> None:
    text = (ROOT / "README.md").read_text()
    assert len(text.splitlines()) <= 200, "move details to the README of the folder that they describe"
    assert f"Kubernetes {load_components()['kubernetes'].version}" in text


def source_text() -> str:
    """Return all programs and manifests as one text, in which each string literal is on one line."""
    named = [path for path in files() if path.relative_to(ROOT).parts[0] in ("dodo.py", "recipes", "overlays")]
    sources = [path for path in named if path.suffix not in (".md", ".txt", ".sum")]
    return re.sub(r"""["']\n\s*f?["']""", "", "\n".join(path.read_text() for path in sources))


def test_messages_name_procedures_that_exist() -> None:
    named = re.findall(r'"([^"\n]+)" in (/?[\w/.-]+\.md)', source_text())
    assert len(named) >= 3
    for title, document in named:
        path = document.replace("/opt/nodebake/", "recipes/clusters/")  # the copy on the machines
        assert re.search(rf"^##+ {re.escape(title)}$", (ROOT / path).read_text(), re.MULTILINE), title


def test_documents_name_commands_that_exist() -> None:
    documents = [ROOT / "README.md", *RUNBOOK.iterdir(), RUNBOOK.with_name("README.md")]
    text = "\n".join(path.read_text() for path in documents)
    tasks = re.findall(r"^def task_([a-z]+)", (ROOT / "dodo.py").read_text(), re.MULTILINE)
    plugins = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["doit"]["plugins"]["command"]
    options = ["cluster", "key", "mirror", "secrets", "source"]
    assert set(re.findall(r"\bdoit ([a-z]+)", text)) <= {*tasks, *plugins, *options, "list"}
    commands = re.findall(r"^    ([a-z-]+)", cli._parser().format_help(), re.MULTILINE)
    assert set(re.findall(r"\bnodebake ([a-z-]+)", text)) <= set(commands)


def test_the_runbook_quotes_messages_as_they_are() -> None:
    """After you reword a message, correct recipes/clusters/runbook/README.md too."""
    foreign = {"incompatible with current running cluster", "database space exceeded"}  # of etcd
    tables = (RUNBOOK / "README.md").read_text().partition("\n## Find your symptom\n")[2].partition("\n## ")[0]
    symptoms = [line.split(" | ")[0] for line in tables.splitlines() if line.startswith("| ")]
    quoted = {text for symptom in symptoms for text in re.findall(r"`([^`]+)`", symptom)}
    quoted = {text for text in quoted - foreign if not text.startswith(("kubectl", "journalctl"))}
    sources = source_text()
    assert len(quoted) >= 20
    assert {text for text in quoted if text not in sources} == set()


def test_each_procedure_of_the_runbook_is_listed_and_has_a_test_in_the_lab() -> None:
    index = (RUNBOOK / "README.md").read_text()
    tests = "".join(path.read_text() for path in ROOT.glob("tests/lab/*.py"))
    pages = [page.stem for page in RUNBOOK.glob("[a-z]*.md")]
    assert pages and [page for page in pages if f"({page}.md)" not in index] == []
    assert [page for page in pages if steps(page) and f'"{page}"' not in tests] == []
