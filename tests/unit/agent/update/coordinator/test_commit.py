"""Test the order of the steps that end a round."""

from dataclasses import replace
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.etcd.client import EtcdError
from nodebake.agent.host.system import System
from nodebake.agent.update.coordinator import commit
from nodebake.protocol.updates.rollout import Rollout, Unsaved
from tests.support.updates.coordinator import MANIFEST, STARTED
from tests.support.updates.generations import target_after


def test_no_object_changes_before_the_generation_is_recorded_as_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    record_finished = Mock(side_effect=EtcdError("no majority"))
    api = Mock()
    manifest = Mock()
    monkeypatch.setattr("nodebake.agent.update.machine.catch_up.record_finished", record_finished)
    monkeypatch.setattr(commit, "masters", api)
    with pytest.raises(EtcdError):
        list(commit.run(System(), Rollout("digest", 7, 1.0, 10, 60), manifest, Mock()))
    record_finished.assert_called_once_with(System(), "digest", manifest)
    api.connect.assert_not_called()


def test_only_the_last_round_removes_anything(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("catch_up", "masters", "key_rotation", "removals", "removal"):
        monkeypatch.setattr(commit, name, MagicMock())
    list(commit.run(System(), Mock(round=1, rounds=["first", "second"]), Mock(), Mock()))
    vars(commit)["removals"].run.assert_not_called()
    vars(commit)["removal"].retire.assert_not_called()


@pytest.mark.parametrize("finished", [6, 7])
def test_a_rollback_offers_new_machines_only_a_round_that_had_finished(
    monkeypatch: pytest.MonkeyPatch, finished: int
) -> None:
    for name in ("catch_up", "masters", "key_rotation"):
        monkeypatch.setattr(commit, name, MagicMock())
    answer = Mock(record=Mock(finished=Mock(generation=finished)))
    monkeypatch.setattr(commit, "generation_record", Mock(ask_etcd=lambda system: answer))
    list(commit.finish_keys(System(), Rollout("digest", 7, 1.0, 10, 60, is_rollback=True), Mock(generation=7)))
    assert vars(commit)["catch_up"].record_finished.called == (finished == 7)


@pytest.mark.parametrize(("is_applied", "title"), [(False, ""), (True, "binding"), (True, "application")])
def test_a_round_before_the_clones_waits_only_for_credentials(
    monkeypatch: pytest.MonkeyPatch, is_applied: bool, title: str
) -> None:
    record = Mock(generation=7, applied=is_applied, refused={title: "denied"}, has_deployed=lambda _: False)
    monkeypatch.setattr(commit, "inventory_configmap", Mock(get=lambda _: record))
    monkeypatch.setattr(commit, "read_artifact", Mock())
    monkeypatch.setattr(commit, "credential_objects", Mock(maintained=lambda _: {"binding": {}}))
    rollout = replace(STARTED, target=target_after("7?")).with_unsaved(Unsaved("control-1", False, ["shop"]))
    assert commit.unapplied_objects(Mock(), rollout, MANIFEST) == ("" if is_applied else commit.NOT_TRIED)
    assert bool(commit.refused_credentials(System(), Mock())) == (title == "binding")
