"""Each section of the threat model says what remains possible, and has tests in threat_model.yaml."""

import ast
import re
from functools import cache
from pathlib import Path

import yaml

from tests.support.manual import runbook

TESTS = Path(__file__).parent
MODEL = runbook.section("threat-model")
PROOFS: dict[str, list[str]] = yaml.safe_load((TESTS / "threat_model.yaml").read_text())


@cache
def defined_in(file: Path) -> frozenset[str]:
    return frozenset(
        statement.name
        for statement in ast.parse(file.read_text()).body
        if isinstance(statement, ast.FunctionDef) and statement.name.startswith("test_")
    )


def exists(test: str) -> bool:
    file, _, name = test.partition("::")
    return (TESTS / file).is_file() and name in defined_in(TESTS / file)


def sections(marker: str) -> list[tuple[str, str]]:
    """Return each heading of one level, with the text up to the next heading."""
    return re.findall(rf"^{marker} (.+)\n((?:(?!#).*\n)*)", MODEL, re.MULTILINE)


def test_every_test_that_it_names_exists() -> None:
    assert [test for tests in PROOFS.values() for test in tests if not exists(test)] == []
    assert not exists("lab/security/test_stolen.py::test_nothing")
    assert not exists("no.py::test_x")


def test_every_attacker_has_a_goal() -> None:
    assert sections("##")
    assert [title for title, text in sections("##") if "**Goal:** " not in text] == []


def test_every_attack_has_a_remaining_risk_and_a_test() -> None:
    assert [title for title, _ in sections("###")] == list(PROOFS)
    for title, text in sections("###"):
        for label in ("Defence", "Risk"):
            assert re.search(rf"^\*\*{label}:\*\* \S", text, re.MULTILINE), f"{title}: {label}"
        assert PROOFS[title], title


def test_the_readme_links_to_it() -> None:
    assert "(.github/THREAT-MODEL.md)" in (TESTS.parent / "README.md").read_text()
