"""Interrupt the agent at each of its changes to the disk."""

import shutil
from functools import cache
from pathlib import Path

import pytest

from nodebake.agent.cli import parser
from nodebake.agent.install import main
from nodebake.agent.install.artifact import Artifact
from nodebake.protocol.paths import INSTALLED, PENDING_ARTIFACT
from tests.support.machines.machine import Killed, Machine, power_failure, without_host


@pytest.mark.slow
@pytest.mark.parametrize("then", ["b", "c"])
def test_an_installation_can_be_interrupted_at_each_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    """The power fails while b replaces a. Then first boot continues, or an operator applies the artifact c."""

    def copy(name: str) -> Machine:
        copied = Machine(shutil.copytree(machine.root, tmp_path / name, symlinks=True))
        monkeypatch.setattr(main, "System", lambda: copied.system)
        return copied

    without_host(monkeypatch)
    monkeypatch.setattr(parser, "build", cache(parser.build))  # saves time
    machine = Machine(tmp_path / "machine")
    monkeypatch.setattr(main, "System", lambda: machine.system)
    assert machine.install(machine.artifact("a")) == 0
    whole = copy("whole")
    assert whole.install(whole.artifact(then)) == 0
    expected = whole.state()
    digest = machine.artifact("b").digest
    for step in range(1000):
        copied = copy(str(step))
        try:
            with power_failure(step):
                copied.install(Artifact.read(copied.system, copied.path("/run/nodebake/stage")))
        except Killed:
            assert copied.release in "ab", step
        else:
            assert step > 50
            break
        if then == "c" and copied.system.text(INSTALLED) == f"{digest}\n":
            break
        if then == "b" and copied.path(PENDING_ARTIFACT).is_symlink():
            assert copied.install() == 0, step
        else:
            assert copied.install(copied.artifact(then)) == 0, step
        assert copied.state() == expected, step
        shutil.rmtree(copied.root)  # cheap, as long as the files have not reached the disk
