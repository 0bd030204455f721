"""No update or rollback lets Nodebake 0.4 run beside this version."""

import json
from dataclasses import replace

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.host import generations
from nodebake.agent.install import version_gap
from nodebake.agent.install.artifact import Artifact, Reason
from nodebake.agent.install.store import generation_store
from nodebake.agent.update import progress
from nodebake.agent.volume_service.limits import projects
from nodebake.builder.render import overlays
from nodebake.builder.util.installation import PACKAGE
from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine import kubelet_state
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.rollout import Rollout
from nodebake.protocol.updates.target import Build, ClusterTarget
from nodebake.protocol.versions import NODEBAKE_VERSION
from tests.support.machines.machine import Machine
from tests.support.updates.generations import FIRST, NEWEST, REKEYED

MODULE = PACKAGE / "protocol/versions.py"
INSTALLED = ClusterTarget.first(Build(FIRST.generation))


def artifact(machine: Machine, version: str, head: Head) -> Artifact:
    """Return an artifact whose agent has the real module with the version."""
    module = MODULE.read_text().replace(f'"{NODEBAKE_VERSION}"', f'"{version}"', 1)
    agent = {f"/../{MODULE.relative_to(PACKAGE.parent)}": module}  # beside the layer's files/
    return machine.artifact(str(head.generation.number), {paths.GENERATION: head.lineage.to_json()}, agent)


def install(machine: Machine, version: str, head: Head) -> None:
    """Install an earlier release, as its own agent would."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(version_gap, "check_update", lambda *_: None)
        assert machine.install(artifact(machine, version, head)) == 0
    machine.path(paths.NEW_MACHINE).unlink(missing_ok=True)


def check(machine: Machine) -> dict[str, object]:
    """Call the new agent as the installed agent does before a plan, and return the result."""
    new = artifact(machine, NODEBAKE_VERSION, NEWEST)
    result = machine.path("/run/result.json")
    cli.main(["install", f"--result={result}", f"--reason={Reason.UPDATE}", str(new.folder), "--check"])
    return dict(json.loads(result.read_text()))


def test_the_payload_has_the_module_with_the_version(machine: Machine) -> None:
    assert MODULE in overlays.agent_modules()
    assert version_gap.version_of(artifact(machine, NODEBAKE_VERSION, FIRST)) == NODEBAKE_VERSION


def test_a_machine_with_0_4_refuses_an_update_before_the_plan(machine: Machine) -> None:
    install(machine, "0.4.0", FIRST)
    generations.remember_target(machine.system, INSTALLED)
    result = check(machine)
    assert result["code"] == ExitCode.UNSAFE_VERSION and "this machine runs Nodebake 0.4.0" in str(result["problem"])
    assert "Update to Nodebake 0.5.0 first, and finish that update" in str(result["remedy"])


def test_a_machine_with_0_4_refuses_nodebake_apply_and_stays_as_it_is(machine: Machine) -> None:
    install(machine, "0.4.1", FIRST)
    assert machine.install(artifact(machine, NODEBAKE_VERSION, NEWEST)) == ExitCode.UNSAFE_VERSION
    assert machine.release == "1" and machine.is_installed


@pytest.mark.parametrize("version", ["0.3.0", "0.5.0", NODEBAKE_VERSION, "damaged"])
def test_other_versions_take_the_update(machine: Machine, version: str) -> None:
    install(machine, version, FIRST)
    assert "impact" in check(machine)
    assert machine.install(artifact(machine, NODEBAKE_VERSION, NEWEST)) == 0


def test_a_new_machine_catches_up_from_an_iso_of_0_4(machine: Machine) -> None:
    install(machine, "0.4.0", FIRST)
    machine.write(paths.NEW_MACHINE, "")
    assert machine.install(artifact(machine, NODEBAKE_VERSION, NEWEST), Reason.UPDATE) == 0


def test_a_late_machine_follows_a_confirmed_update_and_cannot_go_back(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    install(machine, "0.4.0", FIRST)
    generations.remember_target(machine.system, INSTALLED.moved_to(Build(NEWEST.generation), 0))
    assert machine.install(artifact(machine, NODEBAKE_VERSION, NEWEST), Reason.UPDATE) == 0

    assert cli.main(["install", "--reason=rollback"]) == ExitCode.UNSAFE_VERSION
    assert "cannot return to Nodebake 0.4.0" in capsys.readouterr().err and machine.release == "3"


def test_the_update_from_0_5_cannot_change_a_manager_of_the_kubelet(machine: Machine) -> None:
    install(machine, "0.5.0", FIRST)
    machine.write(kubelet_state.CONFIGURATION[1], "cpuManagerPolicy: static\n")
    assert "change that setting with the next update" in str(check(machine)["remedy"])


@pytest.mark.parametrize("version", ["0.5.0", NODEBAKE_VERSION])
def test_only_a_rollback_to_0_5_removes_the_limits_of_claims(
    machine: Machine, version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    dissolved = []
    monkeypatch.setattr(projects, "dissolve_all", dissolved.append)
    install(machine, version, FIRST)
    assert machine.install(artifact(machine, NODEBAKE_VERSION, NEWEST)) == 0
    assert cli.main(["install", "--reason=rollback"]) == 0 and machine.release == "1"
    assert len(dissolved) == (version == "0.5.0")


@pytest.mark.parametrize(("is_finished", "is_stable"), [(True, True), (True, False), (False, True)])
def test_the_rollback_generation_must_not_lead_to_0_4(machine: Machine, is_finished: bool, is_stable: bool) -> None:
    install(machine, "0.4.0", FIRST)
    target = replace(INSTALLED.moved_to(Build(REKEYED.generation), 0), is_finished=is_finished)
    generations.remember_target(machine.system, target)
    install(machine, "0.5.0", REKEYED)
    assert version_gap.version_of(generation_store.earlier(machine.system)[0]) == "0.4.0"
    offered = target.moved_to(Build(NEWEST.generation), 0, is_stable=is_stable)
    progress.store(machine.system, Rollout("bundle", 3, 0, 10, 600, rounds=("bundle",), target=offered))

    result = check(machine)

    if is_finished and is_stable:
        assert "impact" in result
    else:
        assert "a rollback would return to Nodebake 0.4.0" in str(result["problem"])
