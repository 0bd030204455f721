"""An update keeps the data of the claims that it may change."""

import io
import json
import sys
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodebake.agent.backup.hold_owner import Hold, Owner
from nodebake.agent.update.command import control, image_plan, offer
from nodebake.agent.update.command import main as command
from nodebake.agent.update.command.claims import volume_plan
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Method
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import DENIED, LOGINS, Facts, Topic
from nodebake.protocol.updates.rotation import CA, Keys, RotationStep
from tests.support.backup.claim_data import ClaimData, claim
from tests.support.updates.coordinator import STARTED, Cluster
from tests.support.updates.generations import FIRST, REKEYED, child
from tests.support.updates.plans import Site

Output = pytest.CaptureFixture[str]
SECOND = child(FIRST, 2)
THIRD = child(SECOND, 3)


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(cluster, monkeypatch)


@pytest.fixture
def data(site: Site, monkeypatch: pytest.MonkeyPatch) -> ClaimData:
    return ClaimData(site, monkeypatch)


@pytest.fixture
def target(data: ClaimData) -> ClaimData:
    data.add_target()
    return data


def test_only_the_claims_of_changed_namespaces_are_copied(site: Site, target: ClaimData, capsys: Output) -> None:
    site.update(SECOND, dry_run=True)
    assert "copied first, with its application's command: shop/db-0\n" in capsys.readouterr().out
    assert target.saved == []
    site.finish(SECOND)
    assert target.saved == [("shop/db-0", 2)] and "shop/db-0: copy copy1 of" in capsys.readouterr().out
    site.objects.namespaces = set()
    site.finish(THIRD)
    assert len(target.saved) == 1


def test_new_content_under_a_tag_counts_as_a_change(
    site: Site, target: ClaimData, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    site.objects.namespaces = set()
    monkeypatch.setattr(image_plan, "create", lambda *_: image_plan.ImagePlan({}, [], frozenset({"blog"})))
    site.update(SECOND)
    assert target.saved == [("blog/files", 2)]
    assert "with a short pause if its files keep changing: blog/files" in capsys.readouterr().out


def test_uncovered_claims_are_named_and_stop_nothing(site: Site, target: ClaimData, capsys: Output) -> None:
    site.claims[:] = [claim(name, Method.NONE, "not local") for name in ("blog/files", "shop/db-0")]
    site.claims += [claim("blog/cache", Method.OPTED_OUT), claim("shop/cache", Method.OPTED_OUT)]
    site.update(SECOND)
    output = capsys.readouterr().out
    assert "warning: no backup covers blog/files, shop/db-0: not local\n" in output
    assert "nothing can undo what this update does to the data: shop/db-0, shop/cache\n" in output
    assert site.cluster.rollout.is_running and target.saved == []


@pytest.mark.parametrize("answer", ["", "y\n", "y\ny\n", "proceed\n"])
def test_a_failed_copy_needs_more_than_yes(
    site: Site, target: ClaimData, answer: str, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    target.target_problem = target.clone_problem = "the target is full"
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    with pytest.raises(UpdateError, match="no new, consistent copy of shop/db-0"):
        site.update(SECOND)
    assert "the target is full. The last good copy is 0 of yesterday" in capsys.readouterr().out
    assert site.target.build.number == 1 and not site.cluster.rollout.is_active and not site.records

    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    site.update(SECOND)
    assert site.cluster.rollout.is_running


def test_a_clone_makes_up_for_a_failed_copy(site: Site, target: ClaimData) -> None:
    target.target_problem = "the target is full"
    site.update(SECOND)
    assert site.records[1]["shop/db-0"]["clone"] == "before-1" and not site.records[1]["shop/db-0"]["id"]


def test_without_a_target_only_a_failed_clone_needs_more_than_yes(site: Site, data: ClaimData, capsys: Output) -> None:
    site.claims.append(claim("shop/remote", is_local=False))
    data.clone_problem = "the disk is too full"
    with pytest.raises(UpdateError, match=r"no new, consistent copy of shop/db-0\."):
        site.update(SECOND)
    data.clone_problem = ""
    site.update(SECOND)
    output = capsys.readouterr().out
    assert "cloned first on its node, with its application's command: shop/db-0\n" in output
    assert "no backup covers shop/db-0, blog/files, shop/remote: the cluster has no backup target\n" in output
    assert "nothing can undo what this update does to the data: shop/remote\n" in output
    assert "look for earlier clones: kubectl nodebake free --dry-run --node worker-1\n" in output


def test_without_a_target_a_key_rotation_waits_for_no_clone(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    site.manifest = replace(site.manifest, keys=Keys(("a",), (CA,), RotationStep.TRUST))
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    site.update(SECOND)
    assert "nothing can undo what this update does to the data: shop/db-0\n" in capsys.readouterr().out
    assert data.saved == []


def test_an_unfinished_restore_stops_all_but_an_urgent_update(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.held["blog/files"] = Hold(Owner.CLAIM, "kubectl nodebake restore blog/files")
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    with pytest.raises(UpdateError, match="Finish it first: kubectl nodebake restore blog/files"):
        site.update(SECOND)
    site.manifest = replace(site.manifest, keys=Keys(("a",), (CA,), RotationStep.TRUST))
    site.update(SECOND)
    assert site.cluster.rollout.is_running and not sys.stdin.read()


def test_the_plan_promises_no_clone_that_it_does_not_take(site: Site, data: ClaimData, capsys: Output) -> None:
    site.run(command.reapply, dry_run=True)  # no rollback can undo it
    output = capsys.readouterr().out
    assert "to the data: shop/db-0\n" in output and "cloned first" not in output
    site.update(SECOND)
    control.pause(site.cluster.system)
    capsys.readouterr()
    site.update(THIRD, dry_run=True)
    output = capsys.readouterr().out
    assert "not cloned again" in output and "cloned first" not in output


def test_a_copy_after_a_failed_update_is_not_offered(
    site: Site, target: ClaimData, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    target.target_problem = target.clone_problem = "full"
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    site.update(SECOND)
    control.pause(site.cluster.system)
    target.target_problem = target.clone_problem = ""
    site.finish(THIRD)
    assert target.saved[-1] == ("shop/db-0", 3)
    site.run(command.roll_back)
    assert "cannot return: shop/db-0: NOT COPIED" in capsys.readouterr().out


def test_copies_that_cannot_be_recorded_need_more_than_yes(
    site: Site, target: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusing = Mock(save=Mock(side_effect=TimeoutError("the webhook does not answer")))
    monkeypatch.setattr(volume_plan, "Checkpoint", lambda *_: refusing)
    with pytest.raises(UpdateError, match="a rollback could not name the copies"):
        site.update(SECOND)
    assert site.target.build.number == 1
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    site.update(SECOND)
    assert site.cluster.rollout.is_running


@pytest.mark.parametrize(("head", "waits"), [(REKEYED, False), (SECOND, True)])
def test_a_revocation_does_not_wait_for_a_copy(
    site: Site, target: ClaimData, head: Head, waits: bool, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    files = {paths.GENERATION: head.to_json().encode(), paths.FACTS: json.dumps(head.facts).encode()}
    monkeypatch.setattr(site, "_files", lambda _: files)
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    site.update(head)
    assert ("run: kubectl nodebake backup volumes shop/db-0\n" in capsys.readouterr().out) != waits
    assert site.cluster.rollout.is_running and bool(target.saved) == waits


def test_a_revocation_needs_more_than_yes_if_it_skips_a_clone(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {paths.GENERATION: REKEYED.to_json().encode(), paths.FACTS: json.dumps(REKEYED.facts).encode()}
    monkeypatch.setattr(site, "_files", lambda _: files)
    with pytest.raises(UpdateError, match="no new, consistent copy of shop/db-0"):
        site.update(REKEYED)
    site.objects.namespaces = set()
    site.update(REKEYED)
    assert site.cluster.rollout.is_running and data.saved == []


def test_a_key_rotation_needs_more_than_yes_only_if_it_skips_a_copy(
    site: Site, target: ClaimData, capsys: Output
) -> None:
    site.manifest = replace(site.manifest, keys=Keys(("a",), (CA,), RotationStep.TRUST))
    with pytest.raises(UpdateError, match="no new, consistent copy of shop/db-0"):
        site.update(SECOND)
    assert "does not wait for copies" in capsys.readouterr().out
    site.objects.namespaces = set()
    site.update(SECOND)
    assert site.cluster.rollout.is_running and target.saved == []


@pytest.mark.parametrize(
    ("change", "revokes"),
    [
        ({Topic.MACHINES: {"a": "worker", "b": "worker"}, Topic.KEYS: {"a": "1", "b": "2"}}, False),
        ({LOGINS: {"1": "ada", "2": "ada"}}, False),
        ({Topic.MACHINES: {"a": f"worker{DENIED}"}}, True),
        ({Topic.KEYS: {"a": "2"}}, True),
        ({Topic.CREDENTIALS: {}}, True),
        ({LOGINS: {"2": "ada"}}, True),
    ],
)
def test_only_lost_access_is_a_revocation(change: Facts, revokes: bool) -> None:
    before: Facts = {
        Topic.MACHINES: {"a": "worker"},
        Topic.KEYS: {"a": "1"},
        Topic.CREDENTIALS: {"admin.conf": "1"},
        LOGINS: {"1": "ada"},
    }
    after = {**before, **change}
    assert facts.revokes(before, after) == revokes
    assert not facts.revokes(after, after)


def test_the_plan_does_not_expire_during_a_long_copy(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy_slowly(*_: object, **__: object) -> list[object]:
        with control.connect(site.cluster.system) as config_map:
            control.modify(config_map, lambda stored: replace(stored or STARTED, waited=3000))
        deadline = time.monotonic() + 30
        while site.cluster.rollout.waited:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        return []

    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    monkeypatch.setattr(offer, "_RENEWAL_S", 0.01)
    monkeypatch.setattr(f"{volume_plan.__name__}.before_update.take", copy_slowly)
    site.update(SECOND)
    assert site.cluster.rollout.is_running
