"""An unreadable record stops an update, but no abort and no rollback."""

import json
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.charts import managed_releases
from nodebake.agent.controller.objects import object_record
from nodebake.agent.kube.client import ApiError
from nodebake.agent.update import progress
from nodebake.agent.update.command import control
from nodebake.agent.update.command import main as command
from nodebake.agent.update.command.objects import removal_plan
from nodebake.agent.update.machine import activation, follower, offers
from nodebake.agent.update.machine.prepare import MissingPartError
from nodebake.protocol import paths
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import Phase, RolloutState
from nodebake.protocol.updates.target import Build
from tests.support.updates.coordinator import Cluster, reconcile
from tests.support.updates.follower import ASSIGNED, ROLLBACK, Worker
from tests.support.updates.generations import NEWEST, REKEYED
from tests.support.updates.plans import Site


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda *_: nullcontext(cluster))
    return Site(cluster, monkeypatch)


def damage_rollout(cluster: Cluster) -> str:
    """Give the stored rollout a state from a later version. Return the stored text."""
    progress.store(cluster.system, cluster.rollout)
    text = json.dumps(cluster.rollout.document() | {"step": "later"})
    cluster.config_map = {"metadata": {"resourceVersion": "7"}, "data": {"rollout": text}}
    return text


def test_an_unreadable_rollout_stays_until_an_operator_aborts_it(site: Site) -> None:
    site.update(REKEYED)
    text = damage_rollout(site.cluster)
    for action in (lambda: reconcile(site.cluster, 1), lambda: site.update(NEWEST)):
        with pytest.raises(UnreadableRecord, match=r"nodebake-update: the field step .* sudo nodebake update abort"):
            action()
    assert site.cluster.config_map["data"]["rollout"] == text
    control.abort(site.cluster.system)
    assert site.cluster.rollout.state == RolloutState.ABORTED


def test_an_unreadable_rollout_does_not_stop_a_rollback(site: Site) -> None:
    site.finish(REKEYED)
    damage_rollout(site.cluster)
    site.run(command.roll_back)
    assert site.cluster.rollout.is_rollback


@pytest.mark.parametrize("name", [object_record.NAME, managed_releases.NAME])
def test_without_a_readable_record_of_objects_only_the_machines_go_back(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def call(method: str, path: str, **_: object) -> object:
        if not path.endswith(name):
            raise ApiError(404, path)
        return {"metadata": {"resourceVersion": "1"}}

    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda *_: nullcontext(Mock(call=call)))
    assert not removal_plan.has_checkpoint(Mock(), Build(Generation(1)))
    assert f"delete configmap {name}" in capsys.readouterr().out


def test_a_machine_that_does_not_know_its_highest_generation_refuses_an_update(worker: Worker) -> None:
    follower.prepare.MissingPartError = MissingPartError  # the fixture has replaced the module
    worker.write(paths.HIGHEST_GENERATION, "{")
    report = worker.act(ASSIGNED)
    assert report.phase == Phase.REFUSED and f"sudo rm {paths.HIGHEST_GENERATION}" in report.reason
    worker.system.path(paths.HIGHEST_GENERATION).unlink()
    assert worker.act(replace(ASSIGNED, attempt=1)).phase == Phase.ACTIVATING


def test_that_machine_still_follows_a_rollback(worker: Worker) -> None:
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    worker.write(paths.HIGHEST_GENERATION, "{")
    assert worker.act(ROLLBACK).phase == Phase.ACTIVATING


def test_an_offer_with_an_unreadable_target_is_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the target shows that a bundle was withdrawn."""
    monkeypatch.setattr(offers, "_download", Mock())
    monkeypatch.setattr(offers, "verify_manifest", Mock())
    source = Mock(send=Mock(return_value=json.dumps({"update/finished": "digest", "target": '{"build": 1}'})))
    assert offers._ask(Mock(), source, "/update/bundles") == offers._Failure.REFUSED
