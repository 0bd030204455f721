"""Test that a machine waits as long as an update requires, and no longer."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.content.index import Entry
from nodebake.agent.content.store import Store
from nodebake.agent.host.system import CommandResult, System
from nodebake.agent.install.store import generation_store
from nodebake.agent.update import service
from nodebake.agent.update.machine import activation
from nodebake.protocol import paths
from tests.support.updates.follower import ASSIGNED, Clock, Worker


def test_the_last_health_check_begins_when_the_stability_period_ends(worker: Worker) -> None:
    check_times = []

    def check() -> None:
        check_times.append(worker.clock.now)
        worker.clock.sleep(0.25)

    worker.probe.check = check
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    assert check_times == [0, 2.25, 4.5, 6.75, 9, activation.STABLE_S]


@pytest.mark.parametrize(("loaded", "reloads"), [("/python /new", False), ("/python /old", True), ("", True)])
def test_systemd_reloads_unless_it_has_the_command_of_this_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loaded: str, reloads: bool
) -> None:
    output = f"ExecStart={{ path=/python ; argv[]={loaded} activate ; ignore_errors=no }}" if loaded else ""
    run = Mock(return_value=CommandResult(output, 0))
    monkeypatch.setattr(activation, "run", run)
    monkeypatch.setattr(generation_store, "current", lambda _: Mock(payload=Mock(layers=[], entry="/python /new")))
    activation.start_unit(System(tmp_path))
    commands = [call.args[0] for call in run.call_args_list]
    assert (["systemctl", "daemon-reload"] in commands) == reloads
    assert "start" in commands[-1]


@pytest.mark.parametrize(("age_s", "slept_s"), [(1, 0.25), (60, 5), (-60, 5)])
def test_a_control_plane_polls_sooner_only_after_a_new_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, age_s: int, slept_s: float
) -> None:
    system = System(tmp_path)
    folder = system.path(paths.CONTENT_STORE)
    folder.mkdir(parents=True)
    clock = Clock()
    monkeypatch.setattr(service, "time", Mock(wraps=clock, time=lambda: folder.stat().st_mtime + age_s))
    service._sleep_until_news(system, 5)
    assert clock.now == slept_s


def test_only_a_new_entry_changes_the_folder_of_the_store(tmp_path: Path) -> None:
    """Replication merges all entries again and again, which must not wake an idle control plane."""
    store = Store(tmp_path, 1 << 20)
    for is_new in (True, False):
        os.utime(tmp_path, (0, 0))
        store.merge("update/offered", Entry(time=1, top="", blobs={}))
        store.collect_garbage()
        assert bool(tmp_path.stat().st_mtime) == is_new
