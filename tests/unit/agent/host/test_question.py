"""Only its own word accepts a risk."""

import io

import pytest

from nodebake.agent.host.question import confirm


@pytest.mark.parametrize(
    ("words", "typed", "yes", "agrees"),
    [
        ("", "Y\n", False, True),
        ("", "", True, True),
        ("", "", False, False),
        ("", "restore\n", False, False),
        ("restore", "Restore\n", False, True),
        ("restore", "", True, False),
        ("restore", "y\ny\ny\n", True, False),
        ("restore", "n\nrestore\n", True, False),
        ("restore", "do not restore\n", True, False),
        ("proceed continue", "proceed continue\n", False, True),
        ("proceed continue", "continue\ncontinue\n", True, False),
        ("y", "y\n", False, True),  # a machine's name
    ],
)
def test_answers(words: str, typed: str, yes: bool, agrees: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    assert confirm("Start?", words.split(), yes=yes) == agrees
