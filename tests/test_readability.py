"""Statements do one thing, docstrings have Google's sections, and the agent has one of each shared mechanism."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
STANDALONE = "recipes/nodebake/agent/install/fetch.py"  # runs before the payload is there, and cannot import the agent


@cache
def _nodes(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(path.read_text())))


def syntax_nodes(*folders: str) -> Iterator[tuple[str, ast.AST]]:
    """Yield each node of the Python files in these folders, with the name of its file."""
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            name = path.relative_to(ROOT).as_posix()
            for node in _nodes(path):
                yield name, node


def dense_code(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Assign(targets=[ast.Tuple()], value=ast.Tuple()):
            yield "write one assignment for each value"
        case ast.IfExp(body=ast.IfExp()) | ast.IfExp(orelse=ast.IfExp()):
            yield "write if and elif instead of nested conditional expressions"
        case ast.Starred(value=ast.Tuple() | ast.List()):
            yield "write the items without *(...)"


def docstring_faults(node: ast.AST) -> Iterator[str]:
    if not isinstance(node, ast.FunctionDef | ast.ClassDef):
        return
    text = ast.get_docstring(node) or ""
    for name in re.findall(r"(?:^|\. )(\w+)(?:, \w+)*: ", text, re.MULTILINE):
        if name in documented_names(node):
            yield f"describe {name} under Args: or Attributes:"
    if re.search(r"^ +\w+(, \w+)+: ", text, re.MULTILINE):
        yield "describe one name in each line"
    is_public = node.name == "__init__" or not node.name.startswith("_")
    if is_public and (verb := re.search(r"(?:\n|\. )(Raises|Returns) ", text)):
        yield f"write a section {verb[1]}:"


def documented_names(node: ast.FunctionDef | ast.ClassDef) -> set[str]:
    """Return the parameters of a function, or the fields and the constructor's parameters of a class."""
    if isinstance(node, ast.FunctionDef):
        return {argument.arg for argument in ast.walk(node.args) if isinstance(argument, ast.arg)}
    names = set()
    for statement in node.body:
        match statement:
            case ast.AnnAssign(target=ast.Name(id=name)):
                names.add(name)
            case ast.FunctionDef(name="__init__"):
                names |= documented_names(statement)
    return names


@pytest.mark.parametrize(
    "source",
    [
        "a, b = 1, 2",
        "a = 1 if b else 2 if c else 3",
        "a = [*(1, 2), 3]",
        'def f(size):\n    """Read.\n\n    size: bytes\n    """',
        'def f():\n    """Read. Raises OSError."""',
        'class C:\n    """A pair.\n\n    Attributes:\n        a, b: numbers\n    """',
    ],
)
def test_the_rules_find_faults(source: str) -> None:
    assert [fault for node in ast.walk(ast.parse(source)) for fault in (*dense_code(node), *docstring_faults(node))]


def test_each_statement_does_one_thing() -> None:
    nodes = syntax_nodes("recipes", "tests")
    assert [f"{file}:{vars(node)['lineno']}: {fault}" for file, node in nodes for fault in dense_code(node)] == []


def test_docstrings_have_sections() -> None:
    nodes = syntax_nodes("recipes")
    assert [f"{file}:{vars(node)['lineno']}: {fault}" for file, node in nodes for fault in docstring_faults(node)] == []


def agent_classes() -> list[ast.ClassDef]:
    return [
        node
        for file, node in syntax_nodes("recipes/nodebake/agent", "recipes/nodebake/protocol")
        if isinstance(node, ast.ClassDef) and file != STANDALONE
    ]


def test_the_agents_classes_have_different_names() -> None:
    counts = Counter(node.name for node in agent_classes())
    assert [name for name, count in counts.items() if count > 1] == []


def test_the_agent_has_one_base_exception() -> None:
    bases = {node.name: {ast.unparse(base) for base in node.bases} for node in agent_classes()}
    exceptions = {name for name in bases if any(base.endswith(("Error", "Exception")) for base in bases[name])}
    assert {name for name in exceptions if bases[name].isdisjoint(exceptions)} == {"AgentError"}


@pytest.mark.parametrize(
    ("call", "home"),
    [
        ("argparse.ArgumentParser", "cli/parser.py"),
        ("logging.StreamHandler", "host/log.py"),
        ("os.fsync", "host/files.py"),
    ],
)
def test_one_module_of_the_agent_has_each_mechanism(call: str, home: str) -> None:
    calls = [(file, node) for file, node in syntax_nodes("recipes/nodebake/agent") if isinstance(node, ast.Call)]
    callers = {file for file, node in calls if ast.unparse(node.func) == call}
    assert callers - {STANDALONE} == {f"recipes/nodebake/agent/{home}"}
