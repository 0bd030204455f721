"""Test how the closure check finds the programs that a shell script calls."""

import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.builder.checks import shell
from nodebake.builder.util.errors import BakeError


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("alpha one | beta two && gamma; delta &", {"alpha", "beta", "gamma", "delta"}),
        ("if ! alpha; then beta; else gamma; fi", {"alpha", "beta", "gamma"}),
        ("for x in one two; do alpha $x; done", {"alpha"}),
        ("case $1 in one | two) alpha ;; (three) beta ;; *) gamma ;; esac\ndelta", {"alpha", "beta", "gamma", "delta"}),
        ('x="$(alpha "$(beta)" c) not-this"', {"alpha", "beta"}),
        ("x=`alpha b`; A=1 B='2 3' gamma", {"alpha", "gamma"}),
        ("helper() { alpha; }\nhelper one\n( beta )", {"alpha", "beta"}),
        ("alpha 2>/dev/null >file <other\nexec 9>lock", {"alpha"}),
        ("cat <<END >x\nnot this\nEND\nalpha", {"cat", "alpha"}),
        ("# not this\nalpha # nor this\nx=${1#not}; echo $#; beta", {"alpha", "beta"}),
        ("echo 'not; this' \"nor; this\" \\\n  still-not\n$program x; /usr/bin/alpha", set()),
        ("command -v alpha && exec beta", {"alpha", "beta"}),
        ("n=$((1 + (2 | 3))); while read -r a; do alpha; done <file", {"alpha"}),
        ("n=$(( ${1:-$(alpha)} * (2 + `beta`) )); gamma", {"alpha", "beta", "gamma"}),
        ("for ((i = $(alpha); i < 3; i++)); do beta; done; ((i--))", {"alpha", "beta"}),
        ("x=`alpha \\`beta\\``; gamma", {"alpha", "beta", "gamma"}),
        (
            "cat <<END <<'RAW'\nnot; this $(alpha) `beta`\nEND\n$(nor-this)\nRAW\ngamma",
            {"cat", "alpha", "beta", "gamma"},
        ),
        ("time alpha; \\beta; . ./file; [ -e x ] || :", {"alpha", "beta"}),
        ("", set()),
        ("diff <(alpha) <(beta x) > >(gamma)", {"diff", "alpha", "beta", "gamma"}),
    ],
)
def test_names_in_command_position(text: str, names: set[str]) -> None:
    assert shell.commands(text) == names


def test_a_syntax_error_is_reported_with_its_position() -> None:
    with pytest.raises(shell.InvalidScript, match=r"^2:\d+: "):
        shell.commands("alpha\nif beta; then")


def test_shfmt_is_found_without_path_and_runs_once_per_script(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Mock(wraps=subprocess.run)
    monkeypatch.setattr(subprocess, "run", run)
    monkeypatch.setenv("PATH", "")
    shell.commands.cache_clear()
    assert shell.commands("alpha") == shell.commands("alpha") == {"alpha"}
    assert run.call_count == 1


def test_a_missing_shfmt_is_reported_with_a_remedy(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(shell, "_SHFMT", tmp_path / "shfmt")
    shell.commands.cache_clear()
    with pytest.raises(BakeError, match=r"(?s)cannot run shfmt.*pip install"):
        shell.commands("alpha")
