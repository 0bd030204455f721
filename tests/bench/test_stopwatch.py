"""Each command has a benchmark and a figure, and the stopwatch reports what has run. No time is asserted."""

import re
from pathlib import Path

import pytest

from nodebake import kubectl_plugin
from nodebake.builder.commands import table
from tests.bench import commands, lab_commands, plugin, status, stopwatch
from tests.bench.stopwatch import USUAL, Case, Shell, Stopwatch
from tests.support.manual.command_reference import nodebake_commands, whole_usage

CASES = (*commands.CASES, *lab_commands.CASES, *plugin.CASES, *status.CASES)


def test_each_command_has_a_benchmark() -> None:
    typed = {f"doit {name}" for name in (*table.COMMANDS, *table.tasks())}
    typed |= {f"kubectl nodebake {name}" for name in kubectl_plugin.COMMANDS}
    typed |= {f"kubectl nodebake update {word}" for word in kubectl_plugin.CONTROLS}
    for name, parser in nodebake_commands().items():
        if name in kubectl_plugin.COMMANDS:
            actions = re.findall(rf"^usage: nodebake {name} ([a-z][a-z-]*)", whole_usage(parser), re.MULTILINE)
            typed |= {f"kubectl nodebake {name} {action}" for action in actions}
    assert "kubectl nodebake backup check" in typed
    assert len(set(CASES)) == len(CASES)
    missing = sorted(words for words in typed if not any(case.has(words) for case in CASES))
    assert not missing, "add a Case to commands.py, lab_commands.py or plugin.py"


def test_each_benchmark_has_a_row_in_the_readme() -> None:
    readme = Path(__file__).with_name("README.md").read_text()
    assert [case.title for case in CASES if f"| {case.title} |" not in readme] == []


def test_named_cases_run_after_those_that_they_require(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(stopwatch, "RESULTS", tmp_path)
    cases = [
        Case("touch built", is_required=True),
        Case("touch skipped"),
        Case("ls missing"),
        Case("cp built copied", before="touch prepared"),
        Case("touch later", is_required=True),
    ]
    watch = Stopwatch(cases, ["ls", "cp built"])
    watch.run(Shell(tmp_path, ""), USUAL)
    assert {path.name for path in tmp_path.iterdir()} == {"built", "prepared", "copied"}
    assert "No such file" in capsys.readouterr().out
    with pytest.raises(SystemExit, match="cannot time `ls missing`"):
        watch.report("test", "a build host")
    text = (tmp_path / "test.md").read_text()
    assert "| `ls missing` | **failed** |" in text and "skipped" not in text
    assert re.search(r"\| `cp built copied` \| [\d.]+ \([\d.]+\); [\d.]+ \|  \| Python \|", text)
