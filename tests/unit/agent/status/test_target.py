"""Status shows the target, the machine's position, and the argument for the next bundle."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.status import cluster_objects, collect, target, terminal
from nodebake.agent.status.cluster import deleted_objects
from nodebake.agent.status.endpoints import Endpoint
from nodebake.agent.update import progress
from nodebake.protocol import paths
from nodebake.protocol.updates.rollout import Rollout, RolloutState
from tests.support.updates.generations import target_after


@pytest.fixture
def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> System:
    """A healthy machine in a cluster that has finished the update to generation 2."""
    for name in vars(collect):
        if name.startswith("_check_"):
            monkeypatch.setattr(collect, name, lambda *_: None)
    system = System(tmp_path)
    write_atomic(system.path(paths.INSTALLED), "files")
    generations.remember_target(system, target_after("2"))
    return system


def test_status_shows_a_pause_and_why_the_machine_is_behind(system: System) -> None:
    write_atomic(system.path(paths.POSITION), '["behind", "it was off"]')
    progress.store(system, Rollout("digest", 2, 1.0, 10, 60, state=RolloutState.PAUSED, pause_reason="paused"))
    assert {"this machine is behind: it was off", "update to generation 2: paused"} <= set(
        collect.gather(system).warnings
    )


@pytest.mark.parametrize("summarize", [False, True])
def test_status_shows_the_base_of_the_next_bundle_after_a_reboot(system: System, summarize: bool) -> None:
    status = collect.gather(system)
    lines = terminal.lines(status, colour=False, summarize=summarize)
    assert "Carry back to the build host: doit update since=2" in lines
    assert json.loads(status.json())["since"] == 2


@pytest.mark.parametrize(("plans", "since"), [("", None), ("2?", None), ("2 3 2?", None), ("2 3 2", 2), ("2 1", 1)])
def test_only_a_finished_update_or_rollback_is_a_base(plans: str, since: int | None) -> None:
    assert target.finished_generation(target_after(plans)) == since


@pytest.mark.parametrize(("plans", "has_note"), [("", True), ("2", False), ("2 1", True)])
def test_status_says_when_no_bundle_names_the_operating_system(tmp_path: Path, plans: str, has_note: bool) -> None:
    system = System(tmp_path)
    generations.remember_target(system, target_after(plans))
    write_atomic(system.path(paths.POSITION), '["at target", ""]')
    write_atomic(system.path("/proc/cmdline"), "nodebake.slot=a")
    assert ("at target (OS not compared)" in target.state(system)[0]) == has_note


def test_a_control_plane_warns_about_deleted_objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_objects, "read_report", lambda _: cluster_objects.ObjectsReport("applied"))
    monkeypatch.setattr(deleted_objects, "warnings", lambda _: ["CoreDNS was deleted"])
    status = Mock(problems=[], warnings=[], endpoints=[Endpoint("kube-apiserver", "", None)])
    collect._check_cluster_objects(System(tmp_path), status)
    assert (status.problems, status.warnings) == ([], ["CoreDNS was deleted"])
