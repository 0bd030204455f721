"""Status shows the target, the machine's position, and the argument for the next bundle."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.status import collect, target, terminal
from nodebake.protocol import paths
from tests.support.generations import target_after


@pytest.mark.parametrize("summarize", [False, True])
def test_status_shows_the_base_of_the_next_bundle_after_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, summarize: bool
) -> None:
    for name in vars(collect):
        if name.startswith("_check_"):
            monkeypatch.setattr(collect, name, lambda *_: None)
    system = System(tmp_path)
    write_atomic(system.path(paths.INSTALLED), "files")
    generations.remember_target(system, target_after("2"))
    assert "since=2" in "\n".join(terminal.lines(collect.gather(system), colour=False, summarize=summarize))


@pytest.mark.parametrize("plans", ["", "2?", "2 3 2"])
def test_only_a_finished_update_is_a_base(plans: str) -> None:
    assert not target.next_bundle_advice(target_after(plans))


@pytest.mark.parametrize(("plans", "has_note"), [("", True), ("2", False), ("2 1", True)])
def test_status_says_when_no_bundle_names_the_operating_system(tmp_path: Path, plans: str, has_note: bool) -> None:
    system = System(tmp_path)
    generations.remember_target(system, target_after(plans))
    write_atomic(system.path(paths.POSITION), '["at target", ""]')
    write_atomic(system.path("/proc/cmdline"), "nodebake.slot=a")
    assert ("at target (OS not compared)" in target.state(system)[0]) == has_note
