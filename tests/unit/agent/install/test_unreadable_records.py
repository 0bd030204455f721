"""An unreadable record stops `nodebake apply` with a remedy that works, but it does not stop a rollback."""

import re

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.install.logins import removed_logins
from nodebake.agent.status import target
from nodebake.protocol import paths
from nodebake.protocol.machine import choices
from tests.support.machines.machine import Machine

STOPPING = [paths.HIGHEST_GENERATION, paths.GENERATION_RECORD, paths.REMOVED_LOGINS, choices.DISKS_FILE.name]
OTHERS = [paths.ORIGINAL_SYSCTLS, paths.FINISHED_GENERATION, choices.SITE_FILE.name]


@pytest.fixture(autouse=True)
def accounts(monkeypatch: pytest.MonkeyPatch, services: object) -> None:
    """Read a record of the accounts, but change no account of this host."""
    monkeypatch.setattr("nodebake.agent.install.main.accounts.apply", removed_logins.read)


@pytest.mark.parametrize("name", STOPPING)
def test_apply_stops_until_the_operator_removes_the_file(
    machine: Machine, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.install(machine.artifact("a"))
    machine.write(name, "[1]")
    assert machine.install(machine.artifact("b")) == 1
    assert re.search(rf"cannot read {name}: .*sudo rm {name}", capsys.readouterr().err, re.DOTALL)
    machine.path(name).unlink()
    assert machine.install(machine.artifact("b")) == 0


@pytest.mark.parametrize("name", [*STOPPING, *OTHERS, paths.SETTINGS_PART, paths.NODE_JSON, paths.GENERATION])
def test_a_rollback_goes_on(machine: Machine, name: str) -> None:
    for release in "ab":
        machine.install(machine.artifact(release))
    machine.write(name, "[1]")
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert machine.release == "a"


def test_an_artifact_with_an_unreadable_generation_is_refused(machine: Machine) -> None:
    machine.install(machine.artifact("a"))
    assert machine.install(machine.artifact("b", {paths.GENERATION: '{"generation": "7"}'})) == 1
    assert machine.release == "a"


@pytest.mark.parametrize("name", [paths.HIGHEST_GENERATION, paths.GENERATION_RECORD, choices.SITE_FILE.name])
def test_status_names_the_file(machine: Machine, name: str) -> None:
    machine.write(name, "{")
    [warning] = target.state(machine.system)[1]
    assert warning.startswith(f"cannot read {name}: it is not valid JSON. ")
