"""Test what a newly installed machine takes from the cluster, and how long a worker holds back its kubelet."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodebake.agent.content.client import ContentError
from nodebake.agent.content.index import FINISHED, STARTED
from nodebake.agent.host.identity import Machine
from nodebake.agent.install import generation_record
from nodebake.agent.install.logins import accounts, removed_logins
from nodebake.agent.install.store import generation_store
from nodebake.agent.update.machine import behind, catch_up, new_machine, offers
from nodebake.agent.update.machine.offers import Offer
from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.ancestry import Head
from tests.support.updates.follower import MANIFEST, Worker
from tests.support.updates.generations import ADOPTION, FIRST, FORK, NEWEST, REKEYED


def offer(head: Head, entry: str = FINISHED) -> Offer:
    return Offer(entry, replace(MANIFEST, lineage=head.lineage), Mock())


@pytest.fixture(autouse=True)
def installed(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Make the worker a new machine from the first ISO, and return its generation directory."""
    worker.write(paths.NEW_MACHINE, "")
    worker.write(paths.GENERATION, FIRST.lineage.to_json())
    worker.write(paths.NODE_JSON, '{"node": "worker-1", "role": "worker"}')
    directory = Mock(digest="old-files", node_files=worker.system)
    monkeypatch.setattr(generation_store, "linked", lambda system, link: directory)
    monkeypatch.setattr(generation_record, "find_newest", lambda system: None)
    return directory


@pytest.mark.parametrize(
    ("iso", "available", "cluster", "expected"),
    [
        (FIRST, [offer(REKEYED), offer(NEWEST)], None, NEWEST),
        (FIRST, [offer(NEWEST, STARTED)], NEWEST, None),
        (NEWEST, [offer(REKEYED)], NEWEST, None),
        (REKEYED, [offer(FORK)], None, None),
        (FIRST, [offer(FORK)], NEWEST, None),
        (REKEYED, [offer(ADOPTION)], NEWEST.merge(ADOPTION), ADOPTION),
    ],
)
def test_only_a_finished_descendant_is_chosen(
    worker: Worker,
    monkeypatch: pytest.MonkeyPatch,
    iso: Head,
    available: list[Offer],
    cluster: Head | None,
    expected: Head | None,
) -> None:
    worker.write(paths.GENERATION, iso.lineage.to_json())
    monkeypatch.setattr(generation_record, "find_newest", lambda system: cluster)
    chosen = new_machine.choose(worker.system, Machine(node="worker-1", role="worker"), available)
    assert (chosen and chosen.generation) == (expected and expected.generation)


@pytest.mark.parametrize(("cause", "expected"), [(ConnectionRefusedError(), []), (None, None)])
def test_an_empty_control_plane_does_not_outvote_one_that_refuses(
    worker: Worker, monkeypatch: pytest.MonkeyPatch, cause: OSError | None, expected: list[Offer] | None
) -> None:
    error = ContentError("no bundle")
    error.__cause__ = cause
    planes = [Mock(send=Mock(return_value=b"{}")), Mock(send=Mock(side_effect=error))]
    monkeypatch.setattr(offers, "control_planes", lambda system, machine: planes)
    assert offers.find(worker.system, Machine(node="worker-1", role="worker")) == expected


def test_the_kubelet_waits_for_an_answer_for_the_files_and_for_the_accounts(
    worker: Worker, installed: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    find = Mock(return_value=None)
    problems = []

    def advance(seconds: float) -> None:
        problems.append(worker.system.text(paths.BEHIND) or "")
        if len(problems) == 1:
            find.return_value = [offer(NEWEST)]
        elif len(problems) == 2:
            installed.digest = "new-files"
            worker.write(paths.GENERATION, NEWEST.lineage.to_json())
            worker.write(paths.RESTART_MARKER, "")
        else:
            worker.system.path(paths.RESTART_MARKER).unlink()

    monkeypatch.setattr(offers, "find", find)
    monkeypatch.setattr(behind, "System", lambda: worker.system)
    monkeypatch.setattr(behind, "time", Mock(sleep=advance))
    with pytest.raises(UpdateError, match="has new files"):
        behind.wait_until_current()
    assert "no control plane answers" in problems[0]
    assert problems[1:] == [behind.catching_up(NEWEST.generation), ""]
    find.side_effect = AssertionError("a later start needs no control plane")
    behind.wait_until_current()


@pytest.mark.parametrize(
    ("role", "answer", "stays_new"), [("etcd", [], False), ("load-balancer", None, True), ("worker", [], True)]
)
def test_a_machine_stays_new_until_the_cluster_has_judged_it(
    worker: Worker, monkeypatch: pytest.MonkeyPatch, role: str, answer: list[Offer] | None, stays_new: bool
) -> None:
    monkeypatch.setattr(offers, "find", Mock(return_value=answer))
    catch_up.CatchUp(worker.system, Machine(node="worker-1", role=role), Mock()).reconcile()
    assert worker.system.exists(paths.NEW_MACHINE) == stays_new


def test_a_user_who_is_removed_during_the_wait_for_admission_is_locked(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = Mock()
    monkeypatch.setattr(accounts, "apply", apply)
    monkeypatch.setattr(removed_logins, "refresh", lambda system: True)
    worker.write(paths.TOKEN_REJECTED, "")
    catch_up.CatchUp(worker.system, Machine(node="worker-1", role="worker"), Mock()).reconcile()
    apply.assert_called_once()
