"""The plug-in leaves a receipt on the media. Both of its halves run, and a script stands for the agent."""

import errno
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake import kubectl_plugin as plugin
from nodebake.protocol.updates.rollout import Rollout, RolloutState
from tests.support.updates.generations import target_after

NAME = "north-receipt.json"
CONTENT = '{\n "cluster": "north",\n "sequence": %s\n}'


@dataclass
class Workstation:
    folder: Path
    monkeypatch: pytest.MonkeyPatch
    runs: int = 0

    @property
    def stick(self) -> Path:
        return self.folder / "stick"

    def run(self, words: str, result: int | RolloutState = RolloutState.FINISHED, agent: str = "") -> int:
        """Run a command that ends with an exit code, or with a rollout. Each receipt has the number of the run."""
        self.runs += 1
        (self.folder / "nodebake").write_text(f"#!/bin/sh\n{agent}\nprintf '{CONTENT}' {self.runs}\n")
        (self.folder / "nodebake").chmod(0o755)
        self.monkeypatch.setattr(plugin, "run_command", lambda *_: result if isinstance(result, int) else None)
        if isinstance(result, RolloutState):
            rollout = Rollout("a", 3, 0, 10, 600, state=result, target=target_after("2 3 2"))
            rollout = replace(rollout, is_rollback="rollback" in words)
            self.monkeypatch.setattr(plugin, "rollout_states", lambda _: iter([(rollout.document(), "")]))
        arguments = plugin.parse(words.split())
        if arguments.command == "receipt":
            return plugin.receipt_on_request(Mock(), arguments)
        return plugin.run_to_the_end(Mock(), None, plugin.Request(arguments))


@contextmanager
def connected(kubectl: Any, node: Any, words: Sequence[str], **_: bool) -> Iterator[plugin.Channel]:
    program = f"__name__ = 'machine'; exec(open({plugin.__file__!r}).read()); serve()"
    command = [sys.executable, "-BISc", program, *words]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin and process.stdout
        yield plugin.Channel(process.stdout, process.stdin)


@pytest.fixture
def workstation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Workstation:
    (tmp_path / "stick").mkdir()
    (tmp_path / "stick/bundle.tar").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(plugin, "connected", connected)
    monkeypatch.setattr(plugin, "choose_nodes", lambda *_, **__: [{}])
    return Workstation(tmp_path, monkeypatch)


@pytest.mark.parametrize(("result", "exit_code"), [(RolloutState.FINISHED, 0), (RolloutState.PAUSED, 1), (1, 1)])
def test_a_finished_paused_or_refused_update_leaves_a_receipt(
    workstation: Workstation, result: int | RolloutState, exit_code: int
) -> None:
    assert workstation.run("update stick/bundle.tar", result) == exit_code
    assert (workstation.stick / NAME).read_text() == CONTENT % 1


def test_a_good_dry_run_and_a_reboot_write_nothing(workstation: Workstation) -> None:
    workstation.run("update stick/bundle.tar --dry-run", 0)
    workstation.run("reboot")
    assert not list(workstation.folder.rglob(NAME))


def test_a_rollback_replaces_the_receipt_while_its_media_are_there(workstation: Workstation) -> None:
    workstation.run("update stick/bundle.tar")
    workstation.run("update rollback")
    assert (workstation.stick / NAME).read_text() == CONTENT % 2
    (workstation.stick / NAME).unlink()
    workstation.run("update rollback")
    assert Path(NAME).read_text() == CONTENT % 3 and not (workstation.stick / NAME).exists()


def test_a_link_on_the_media_is_not_followed(workstation: Workstation) -> None:
    Path("private").write_text("kept")
    (workstation.stick / NAME).symlink_to("../private")
    workstation.run("receipt stick")
    assert Path("private").read_text() == "kept" and (workstation.stick / NAME).read_text() == CONTENT % 1


def test_full_media_keep_the_old_receipt_and_the_exit_code(
    workstation: Workstation, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    workstation.run("receipt stick")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert workstation.run("update stick/bundle.tar") == 0
    assert "kubectl nodebake receipt DIRECTORY" in capsys.readouterr().err
    assert {file.name: file.read_text() for file in workstation.stick.iterdir()} == {
        "bundle.tar": "",
        NAME: CONTENT % 1,
    }
    with pytest.raises(plugin.PluginError, match="No space left"):
        workstation.run("receipt stick")


def test_a_rollback_without_a_receipt_shows_the_number_and_the_reason(
    workstation: Workstation, capsys: pytest.CaptureFixture[str]
) -> None:
    assert workstation.run("update rollback", agent="echo 'nodebake: cannot read the target' >&2; exit 1") == 0
    output = capsys.readouterr()
    assert "doit update since=2" in output.out and "cannot read the target" in output.err


def test_a_machine_cannot_choose_the_directory(workstation: Workstation) -> None:
    with pytest.raises(plugin.PluginError, match="has sent something else"):
        workstation.run("receipt stick", agent="""echo ' "cluster": "../north",'; exit""")
