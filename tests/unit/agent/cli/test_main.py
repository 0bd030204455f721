"""Test the agent's entry point: its commands, how it reports errors, --version and --debug."""

import argparse
import errno
import inspect
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from unittest.mock import ANY, Mock

import pytest

from nodebake.agent.cli import parser, status
from nodebake.agent.cli.main import main
from nodebake.agent.host.log import DEBUG_VARIABLE
from nodebake.builder.render.overlays import AGENT
from nodebake.protocol.errors import AgentError, InstallError, UsageError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.paths import NODE_JSON
from nodebake.protocol.versions import NODEBAKE_VERSION
from tests.support.machines.machine import Machine

HEALTH = "nodebake: cannot check this machine's health"


@pytest.fixture(autouse=True)
def _without_debug_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(DEBUG_VARIABLE, raising=False)


def subcommands(parent: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    for action in parent._actions:
        if isinstance(action, argparse._SubParsersAction):
            for child in action.choices.values():
                if child.get_default("command"):  # otherwise it only groups commands
                    yield child
                yield from subcommands(child)


@pytest.mark.parametrize("command", list(subcommands(parser.build())), ids=lambda command: command.prog)
def test_each_command_names_a_function_that_takes_its_arguments(command: argparse.ArgumentParser) -> None:
    module, _, name = command.get_default("command").function.partition(":")
    function = getattr(import_module(f"nodebake.agent.{module}"), name)
    arguments = {action.dest for action in command._actions} - {"help", "debug", argparse.SUPPRESS}
    assert arguments == set(inspect.signature(function).parameters)


def test_parsing_imports_no_module_of_a_command() -> None:
    script = "import sys, nodebake.agent.cli.main as m; m.parser.build().parse_args(['health']); print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-B", "-c", script], cwd=AGENT.parents[1], text=True)
    layers = {module.split(".")[2] for module in output.split() if module.startswith("nodebake.agent.")}
    assert layers == {"cli", "host"}
    assert "cryptography" not in output.split()


@pytest.mark.parametrize("module", ["status", "cluster_status"])
def test_health_and_the_clusters_status_do_not_import_a_machines_status(module: str) -> None:
    script = f"import sys, nodebake.agent.cli.{module}; print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-B", "-c", script], cwd=AGENT.parents[1], text=True)
    assert "nodebake.agent.status.collect" not in output.split()


def test_help_lists_no_programs_of_units() -> None:
    text = parser.build().format_help()
    assert "repair-etcd" in text
    assert "maintain-etcd" not in text


def test_the_flags_of_etcd_are_passed_on() -> None:
    etcd_command = ["/bin/etcd", "--name=a", "--debug", "--version"]
    arguments = parser.build().parse_args(["start-etcd", *etcd_command])
    assert vars(arguments) == {"command": ANY, "debug": False, "etcd_command": etcd_command}


def test_the_version_is_that_of_the_project(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["--version"])
    assert capsys.readouterr().out == f"nodebake {NODEBAKE_VERSION}\n"


def test_the_version_names_the_payload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(tmp_path)
    machine.write(NODE_JSON, '{"release": "0123abcd"}')
    monkeypatch.setattr(parser, "System", lambda: machine.system)
    assert parser.describe_version() == f"nodebake {NODEBAKE_VERSION}, payload 0123abcd"


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        (AgentError("cannot read a: b", "Do c"), ExitCode.FAILURE, "nodebake: cannot read a: b. Do c"),
        (UsageError("you are not root", "Use sudo"), ExitCode.USAGE, f"{HEALTH}: you are not root. Use sudo"),
        (OSError(errno.EIO, "I/O error", "/a"), ExitCode.FAILURE, f"{HEALTH}: /a: I/O error"),
        (BrokenPipeError("the server is gone"), ExitCode.FAILURE, f"{HEALTH}: the server is gone"),
        (InstallError(ExitCode.SWAP_ON, "a:\n  b", "do c"), ExitCode.SWAP_ON, "nodebake: a:\n  b\n  -> do c"),
    ],
)
def test_an_expected_error_is_reported_without_a_traceback(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], error: Exception, code: ExitCode, message: str
) -> None:
    monkeypatch.setattr(status, "health", Mock(side_effect=error))
    assert main(["health"]) is code
    assert capfd.readouterr() == ("", f"{message}\n")


def test_an_unexpected_error_is_not_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "health", Mock(side_effect=KeyError("bug")))
    with pytest.raises(KeyError):
        main(["health"])


@pytest.mark.parametrize("arguments", [["--debug", "health"], ["health", "--debug"]])
def test_debug_adds_the_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], arguments: list[str]
) -> None:
    monkeypatch.setattr(status, "health", Mock(side_effect=AgentError("cannot read a: b")))
    assert main(arguments) is ExitCode.FAILURE
    output = capsys.readouterr().err
    assert "Traceback (most recent call last)" in output
    assert output.endswith("\nnodebake: cannot read a: b\n")
