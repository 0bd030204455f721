"""The table of commands reads each form of a command line."""

import shlex

import pytest

from nodebake.builder.commands import table
from nodebake.builder.util.errors import BakeError


def read(line: str) -> tuple[str, dict[str, object]]:
    command, words = table.select(shlex.split(line))
    return command.name, command.parser().read(words)


@pytest.mark.parametrize("line", ["update since=5", "update --since 5", "--since 5 update", "--since=5 run update"])
def test_an_argument_has_several_forms_and_any_position(line: str) -> None:
    assert read(line) == ("run", {"TASK": ["update"], "since": "5"})


@pytest.mark.parametrize(
    ("line", "name", "values"),
    [
        ("", "run", {"TASK": []}),
        ("--secrets clean admin", "run", {"TASK": ["admin"], "secrets": "clean"}),
        ("info a --json os=locked b", "info", {"NODE": ["a", "b"], "json": True, "os": "locked"}),
        ("'cluster=a b=c' diff", "diff", {"FILE": None, "cluster": "a b=c"}),
        ("-f dodo.py verify ./a=b", "verify", {"FILE": ["./a=b"], "file": "dodo.py"}),
        ("new --workers 2 fra1 name=a", "new", {"DIR": "fra1", "workers": "2", "name": "a"}),
    ],
)
def test_values_are_not_mistaken_for_names(line: str, name: str, values: dict[str, object]) -> None:
    assert read(line) == (name, values)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("update --since", "expected one argument"),
        ("update --os new", "use one of: current, locked"),
        ("update sinse=5", "Did you mean since="),
        ("update --dry-run", "unrecognized arguments: --dry-run"),
        ("new fra1 cluster=a", "unknown argument cluster="),
        ("decrypt now", "unrecognized arguments: now"),
        ("import export.tar", "required: SHA256"),
        ("secrets=", "the value is empty"),
    ],
)
def test_a_mistake_is_named(line: str, message: str) -> None:
    with pytest.raises(BakeError, match=message):
        read(line)


def test_a_second_accept_keeps_the_first() -> None:
    assert read("accept=history validate --accept a,b") == ("validate", {"accept": "history,a,b"})


def test_each_command_and_task_has_a_help(capsys: pytest.CaptureFixture[str]) -> None:
    for name in (*table.COMMANDS, *table.tasks(), "node:worker-1"):
        table.COMMANDS["help"].run(name)
        assert capsys.readouterr().out.startswith(f"usage: doit {name.removesuffix(':worker-1')}")
