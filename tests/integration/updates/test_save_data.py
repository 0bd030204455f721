"""Save an update's claims with a real API server, the nodes' programs, and restic."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest

from nodebake.agent.backup import before_update, instant, restore
from nodebake.agent.backup_store import repair
from nodebake.agent.controller.objects.checkpoint import Checkpoint, Kind
from nodebake.agent.host import generations
from nodebake.agent.kube import masters
from nodebake.agent.kube.resources import NODES
from nodebake.agent.update.command.claims import earlier_data, save_data
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import DENIED, Topic
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import Rollout, Trigger, Unsaved
from tests.support import samples
from tests.support.applications.removals import store
from tests.support.backup import backup_programs
from tests.support.backup.copy_site import Site, mounted
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback
from tests.support.updates.coordinator import STARTED
from tests.support.updates.generations import FIRST, build, target_after

pytestmark = [pytest.mark.built, pytest.mark.gate, pytest.mark.needs("root", "age")]

CLAIM = "shop/files"


@pytest.fixture(scope="module")
def plane(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("saved"), binaries, on_loopback(samples.single())) as (stand, server):
        namespaces = [f"/api/v1/namespaces/{name}" for name in ("default", "kube-node-lease", "kube-system")]
        server.until_true(lambda: is_ready(stand.admin) and all(map(stand.found, namespaces)), "ready")
        stand.admin.call("POST", NODES, {"metadata": {"name": "worker-1"}})
        yield stand


@pytest.fixture
def site(plane: Stand, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    with mounted(tmp_path / "mount") as target:
        site = Site(plane, tmp_path, backup_programs.unpack(tmp_path), target, monkeypatch)
        connect = masters.connect
        monkeypatch.setattr(masters, "connect", lambda system, user="nodebake:rekey": connect(system, user))
        Checkpoint(plane.admin, build(1)).forget_all(Kind.COPY)
        with mounted(site.system.path("/volumes")):
            (site.claim(CLAIM) / "data").write_text("old")
            yield site


def save(site: Site, rollout: Rollout = STARTED) -> ExitCode:
    rollout = replace(rollout, target=target_after("2?")).with_unsaved(Unsaved("control-1", False, ["shop"]))
    return save_data.run(site.system, store(site.plane, rollout, Trigger.DONE).attempt_id)


def test_the_recorded_clone_returns_the_data(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    api = site.plane.admin
    assert save(site) == ExitCode.OK
    assert capsys.readouterr().out.splitlines()[-1] == "", "there is no warning"
    record = earlier_data.read(Checkpoint(api, build(1)))[CLAIM]
    assert [copy.id for copy in site.copies()] == [record.id]

    file = site.system.path(f"/volumes/{CLAIM}/data")
    file.write_text("migrated")
    found = before_update.find(api, {CLAIM: record.trace})[CLAIM]
    restore.replace(api, api.call("GET", restore.claim_path(CLAIM)), found.clone)
    assert file.read_text() == "old"


def test_the_update_warns_if_a_failed_copy_delays_one_clone(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    site.claim("shop/rows")
    monkeypatch.setattr(repair, "prepare", Mock(wraps=repair.prepare, side_effect=[DEFAULT, AgentError("damaged")]))
    assert save(site) == ExitCode.OK
    assert "one instant: shop (the copy of shop/rows has failed)" in capsys.readouterr().out.splitlines()[-1]


@pytest.mark.parametrize("has_target", [True, False])
def test_the_update_warns_if_the_instant_fails(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], has_target: bool
) -> None:
    site.claim("shop/rows")
    if not has_target:
        site.system.path(paths.BACKUP_TARGET).unlink()
    monkeypatch.setattr(instant, "together", lambda _system, step, _work: (step, "the pause is too short"))
    assert save(site) == ExitCode.OK
    assert "one instant: shop (the pause is too short)" in capsys.readouterr().out.splitlines()[-1]


def test_neither_an_update_nor_a_backup_calls_a_denied_node(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    denial = Head(FIRST.lineage, {Topic.MACHINES: {"worker-1": f"worker{DENIED}"}})
    generations.remember(site.system, GenerationRecord(denial))
    assert "worker-1 is denied" in site.scheduled_run()[CLAIM]
    assert save(site) == ExitCode.FAILURE
    assert "worker-1 is denied" in capsys.readouterr().out.splitlines()[-1]
    assert not site.copies() and not earlier_data.read(Checkpoint(site.plane.admin, build(1)))

    assert save(site, replace(STARTED, is_forced=True, has_unsaved_data=True)) == ExitCode.OK
    assert not earlier_data.read(Checkpoint(site.plane.admin, build(1)))[CLAIM].exists
