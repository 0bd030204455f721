"""Each section of the threat model says what remains possible, and names tests that exist."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

from tests.support.runbook import DOCS

TESTS = Path(__file__).parent
MODEL = (DOCS / "explanation" / "threat-model.md").read_text()
NAMED = re.compile(r"`([\w/.]+\.py)::(\w+)`")


@cache
def defined_in(file: Path) -> frozenset[str]:
    return frozenset(
        statement.name
        for statement in ast.parse(file.read_text()).body
        if isinstance(statement, ast.FunctionDef) and statement.name.startswith("test_")
    )


def missing(text: str) -> list[str]:
    """Return the tests that a text names and that do not exist."""
    return [
        f"{file}::{test}"
        for file, test in NAMED.findall(text)
        if not (TESTS / file).is_file() or test not in defined_in(TESTS / file)
    ]


def test_every_test_that_it_names_exists() -> None:
    assert missing(MODEL) == []
    assert missing("`lab/test_stolen.py::test_nothing` `no.py::test_x`") == [
        "lab/test_stolen.py::test_nothing",
        "no.py::test_x",
    ]


def test_every_attacker_has_a_remaining_risk_and_a_test() -> None:
    sections = re.findall(r"^### (.+)\n((?:(?!#).*\n)*)", MODEL, re.MULTILINE)
    assert sections
    for title, text in sections:
        for label in ("Goal", "Defence", "What remains possible"):
            assert re.search(rf"^\*\*{label}:\*\* \S", text, re.MULTILINE), f"{title}: {label}"
        lines = text.partition("**Tests:**")[2].strip().splitlines()
        assert lines, title
        assert [line for line in lines if not NAMED.fullmatch(line.removeprefix("- "))] == [], title


def test_the_readme_links_to_it() -> None:
    assert "(recipes/docs/explanation/threat-model.md)" in (TESTS.parent / "README.md").read_text()
