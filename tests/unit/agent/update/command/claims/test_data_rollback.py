"""A rollback returns the data of claims only if asked, and pods get that data only with the earlier code."""

import io
import re
import time
from dataclasses import replace
from unittest.mock import MagicMock, Mock

import pytest

from nodebake import kubectl_plugin
from nodebake.agent.controller.charts import hooks
from nodebake.agent.update import progress
from nodebake.agent.update.command import control, image_plan
from nodebake.agent.update.command import main as command
from nodebake.agent.update.command.claims import save_data
from nodebake.agent.update.command.objects import removal_plan
from nodebake.agent.update.coordinator import held_claims
from nodebake.protocol.backups.claims import Method
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.rollout import MachineReport, Phase, RolloutState
from tests.support.backup.claim_data import ClaimData, claim
from tests.support.updates.coordinator import STARTED, Cluster, reconcile
from tests.support.updates.generations import FIRST, child
from tests.support.updates.plans import Site

pytestmark = pytest.mark.slow

Output = pytest.CaptureFixture[str]
SECOND = child(FIRST, 2)
THIRD = child(SECOND, 3)
DB = "shop/db-0"
IMAGES = image_plan.ImagePlan({"app:1": ["a"]}, [])


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(cluster, monkeypatch)


@pytest.fixture
def newer_pods(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The pods with the update's code that have not ended."""
    pods: list[str] = []
    monkeypatch.setattr(held_claims, "newer_pods", Mock(end=lambda *_: pods))
    return pods


@pytest.fixture
def data(site: Site, newer_pods: list[str], monkeypatch: pytest.MonkeyPatch) -> ClaimData:
    for name in ("masters", "listing", "image_digests"):
        monkeypatch.setattr(held_claims, name, MagicMock())
    monkeypatch.setattr(held_claims, "operated_pods", Mock(unsettled_operators=lambda *_: [], end=lambda *_: []))
    monkeypatch.setattr(held_claims.downtime, "end", lambda api, names: [site.held.pop(name) for name in names])
    monkeypatch.setattr(hooks, "repeated", lambda _: [])
    return ClaimData(site, monkeypatch)


def pass_deadline(site: Site) -> None:
    with control.connect(site.cluster.system) as config_map:
        control.modify(config_map, lambda stored: replace(stored or STARTED, waited=3000))
    reconcile(site.cluster, 1)


def test_yes_alone_replaces_no_data_and_one_command_returns_it_later(
    site: Site, data: ClaimData, capsys: Output
) -> None:
    site.finish(SECOND)
    site.run(command.roll_back)
    assert f"can return: {DB}: its data of 2027-01-04 08:30:00 UTC\n" in capsys.readouterr().out
    assert site.cluster.rollout.advice.endswith("run: kubectl nodebake update rollback --with-data")
    assert not data.replaced and not site.held
    site.finish()

    site.run(command.roll_back, with_data=True)
    assert "from its node. All later writes are set aside" in capsys.readouterr().out
    assert data.replaced == [(DB, "before-1")] and not site.cluster.rollout.advice


@pytest.mark.parametrize("with_data", [False, True])
@pytest.mark.parametrize(("returning", "answer"), [([], "y"), (["Secret"], "restore")])
def test_only_the_option_returns_the_data(
    site: Site, data: ClaimData, returning: list[str], answer: str, with_data: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.finish(SECOND)
    site.objects.returning = returning
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{answer}\n"))
    site.run(command.roll_back, yes=False, with_data=with_data)
    assert bool(data.replaced) == bool(site.cluster.rollout.held_claims) == with_data


def test_no_instance_of_a_custom_resource_keeps_newer_data_unasked(site: Site, data: ClaimData) -> None:
    """The operator would make the added instance its primary, and overwrite the returned data from there."""
    site.finish(SECOND)
    site.claims += [claim("shop/db-1"), claim("shop/cache")]
    owner = {"apiVersion": "example.com/v1", "kind": "Database", "name": "db", "uid": "db", "controller": True}
    for added in site.claims[-2:]:
        added.manifest["metadata"]["creationTimestamp"] = "2100-01-01T00:00:00Z"
    for instance in (item for item in site.claims if item.name.startswith("shop/db-")):
        instance.manifest["metadata"] |= {"namespace": "shop", "ownerReferences": [owner]}
    with pytest.raises(UpdateError, match=r"(?s)shop/db-1: it has no data from before.*add --without shop/db-1$"):
        site.run(command.roll_back, with_data=True)
    assert not data.replaced and not site.held
    site.run(command.roll_back, with_data=True, omitted_claims=["shop/db-1"])
    assert data.replaced == [(DB, "before-1")]


def test_a_dry_run_and_a_declined_plan_hold_nothing(site: Site, data: ClaimData) -> None:
    site.finish(SECOND)
    site.run(command.roll_back, with_data=True, dry_run=True)
    with pytest.raises(UpdateError, match="not confirmed"):
        site.run(command.roll_back, with_data=True, yes=False)
    assert not data.replaced and not site.held


def test_pods_get_the_data_after_the_objects_and_before_the_machines(
    site: Site, data: ClaimData, newer_pods: list[str]
) -> None:
    cluster = site.cluster
    site.finish(SECOND)
    cluster.reports["worker-1"] = MachineReport(phase=Phase.READY)
    site.run(command.roll_back, with_data=True)
    cluster.commit.unapplied_objects.return_value = "waiting for Helm"
    reconcile(cluster, 2)
    assert site.held

    cluster.commit.unapplied_objects.return_value = ""
    newer_pods.append("Pod shop/web-2")
    reconcile(cluster, 2)
    assert site.held and cluster.rollout.message.endswith("Pod shop/web-2") and not cluster.rollout.assignments

    newer_pods.clear()
    reconcile(cluster, 3)
    assert not site.held and not cluster.rollout.held_claims and cluster.rollout.assignments


def test_objects_that_cannot_go_back_pause_the_rollback_until_it_is_forced(site: Site, data: ClaimData) -> None:
    cluster = site.cluster
    site.finish(SECOND)
    site.run(command.roll_back, with_data=True)
    cluster.commit.unapplied_objects.return_value = "waiting for Helm"
    pass_deadline(site)
    assert cluster.rollout.state == RolloutState.PAUSED and "resume --force" in cluster.rollout.message and site.held
    progress.store(cluster.system, cluster.rollout)
    assert "its pods cannot start" in "".join(progress.as_lines(cluster.system, cluster.rollout.for_machine("a")))

    control.resume(cluster.system, force=True)
    reconcile(cluster, 1)
    assert not site.held


def test_with_new_content_under_a_tag_the_claims_stay_held_until_the_machines_are_back(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.finish(SECOND)
    monkeypatch.setattr(image_plan, "create", lambda *_: IMAGES)
    monkeypatch.setattr(image_plan, "removes_helm", lambda _: True)
    site.cluster.reports["worker-1"] = MachineReport(phase=Phase.READY)
    site.run(command.roll_back, with_data=True)
    reconcile(site.cluster, 3)
    assert site.held and site.cluster.rollout.assignments
    site.cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    reconcile(site.cluster, 4)
    assert not site.held


def test_a_rollback_after_an_abort_releases_the_claims(site: Site, data: ClaimData) -> None:
    site.finish(SECOND)
    site.run(command.roll_back, with_data=True)
    control.abort(site.cluster.system)
    site.run(command.roll_back)
    site.finish()
    assert not site.held and len(data.replaced) == 1


def test_a_repeated_command_does_not_set_the_new_writes_aside(site: Site, data: ClaimData, capsys: Output) -> None:
    data.add_target()
    site.finish(SECOND)
    for _ in range(2):
        site.run(command.roll_back, with_data=True)
        site.finish()
    assert len(data.replaced) == 1 and f"an earlier rollback has returned: {DB}" in capsys.readouterr().out


def test_an_interrupted_command_is_finished_by_repeating_it(site: Site, data: ClaimData) -> None:
    site.claims.append(claim("shop/db-1"))
    site.finish(SECOND)
    data.lost_answers.add(DB)
    with pytest.raises(UpdateError, match="the connection has ended"):
        site.run(command.roll_back, with_data=True)
    assert site.target.build.number == 2
    with pytest.raises(UpdateError, match="To finish it, run: kubectl nodebake update rollback --with-data"):
        site.run(command.roll_back)

    site.run(command.roll_back, with_data=True)
    site.finish()
    assert data.replaced == [(DB, "before-1"), ("shop/db-1", "before-2")] and not site.held


def test_the_target_is_asked_only_for_a_clone_that_is_gone(site: Site, data: ClaimData) -> None:
    data.add_target()
    site.finish(SECOND)
    data.target_problem = "the disk is not mounted"
    site.run(command.roll_back, with_data=True, dry_run=True)
    data.clones.clear()
    site.run(command.roll_back, dry_run=True)
    with pytest.raises(UpdateError, match=f"{DB}: the disk is not mounted"):
        site.run(command.roll_back, with_data=True)
    data.target_problem = ""
    site.run(command.roll_back, with_data=True)
    assert data.replaced == [(DB, "copy1")]


@pytest.mark.parametrize(("change", "reason"), [({"doubt": "torn"}, "not consistent"), ({"size": 10**8}, "Free 91 MB")])
def test_a_copy_has_to_be_consistent_and_to_fit(
    site: Site, data: ClaimData, change: dict[str, object], reason: str
) -> None:
    data.add_target()
    site.finish(SECOND)
    data.clones.clear()
    data.copies[0] = replace(data.copies[0], **change)
    with pytest.raises(UpdateError, match=reason):
        site.run(command.roll_back, with_data=True)
    assert not site.held


def test_a_retired_key_stops_only_the_data_and_before_anything_is_saved(site, data, capsys):
    data.add_target()
    site.finish(SECOND)
    data.clones.clear()
    data.copies[0] = replace(data.copies[0], repository=Mock(is_retired=True))
    site.backups.reset_mock()
    with pytest.raises(UpdateError, match="only a retired key opens"):
        site.run(command.roll_back, with_data=True)
    assert "asks even with --yes" in capsys.readouterr().out and not site.backups.create.called
    site.run(command.roll_back)
    assert site.target.is_rollback and not data.replaced


@pytest.mark.parametrize("cause", ["freed", "uncovered", "unrecorded"])
def test_a_claim_without_earlier_data_has_to_be_named(site: Site, data: ClaimData, cause: str) -> None:
    site.claims += [claim("shop/other", Method.NONE if cause == "uncovered" else Method.FILES)]
    site.claims += [claim("shop/cache", Method.OPTED_OUT)]
    site.finish(SECOND)
    data.clones.discard("before-2")
    if cause == "unrecorded":
        del site.records[1]["shop/other"]
    with pytest.raises(UpdateError, match=r"add --without shop/other$"):
        site.run(command.roll_back, with_data=True)
    assert not site.held and site.target.build.number == 2

    with pytest.raises(UpdateError, match="there is no claim shop/typo"):
        site.run(command.roll_back, with_data=True, omitted_claims=["shop/typo"])
    site.run(command.roll_back, with_data=True, omitted_claims=["shop/other"])
    assert data.replaced == [(DB, "before-1")]


def test_the_plan_names_a_claim_that_is_left_out_of_the_backup(site: Site, data: ClaimData, capsys: Output) -> None:
    site.claims.append(claim("shop/cache", Method.OPTED_OUT))
    site.finish(SECOND)
    site.run(command.roll_back, with_data=True, dry_run=True)
    assert "keeps its present data, because it is left out of the backup: shop/cache" in capsys.readouterr().out


def test_only_a_namespace_without_any_change_keeps_running(site: Site, data: ClaimData, capsys: Output) -> None:
    site.claims.append(claim("shop/log"))
    site.objects.namespaces = {"shop", "blog"}
    site.finish(SECOND)
    data.unchanged = {"blog/files", "shop/log"}
    site.run(command.roll_back, with_data=True)
    assert site.cluster.rollout.held_claims == (DB, "shop/log")
    assert "unchanged since the update: blog/files" in capsys.readouterr().out


def test_the_data_does_not_return_if_the_newer_code_could_get_it(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.finish(SECOND)
    monkeypatch.setattr(hooks, "repeated", lambda _: [hooks.Hook("Job shop/migrate", "", hooks.State.WAITING, [])])
    with pytest.raises(UpdateError, match="kubectl -n shop delete job migrate"):
        site.run(command.roll_back, with_data=True)
    monkeypatch.setattr(removal_plan, "has_checkpoint", lambda *_: False)
    with pytest.raises(UpdateError, match="cannot go back"):
        site.run(command.roll_back, with_data=True)
    assert not site.held


def test_the_advice_is_a_command_of_the_plug_in(site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(save_data.backup_target, "mount_point", lambda _: "/mnt/backups")
    data.add_target()
    site.claims.append(claim("shop/other", Method.NONE))
    site.finish(SECOND)
    site.run(command.roll_back)
    [words] = re.findall("run: kubectl nodebake (.*)", site.cluster.rollout.advice)
    arguments = kubectl_plugin.parse(words.split())
    assert (arguments.node, arguments.options) == ("control-1", ["--with-data", "--without=shop/other"])


def test_the_data_from_before_the_first_failed_update_returns(site: Site, data: ClaimData) -> None:
    site.reach_applications(SECOND)
    site.finish(THIRD)
    site.run(command.roll_back, with_data=True)
    assert data.replaced == [(DB, "before-1")]


@pytest.mark.parametrize(
    ("with_data", "has_finished", "clone"), [(False, True, 2), (False, False, 1), (True, True, 2), (True, False, 2)]
)
def test_an_update_after_a_rollback_keeps_the_earlier_data_only_if_the_rollback_may_need_it(
    site: Site, data: ClaimData, with_data: bool, has_finished: bool, clone: int
) -> None:
    site.finish(SECOND)
    site.run(command.roll_back, with_data=with_data)
    if has_finished:
        site.finish()
    else:
        reconcile(site.cluster, 1)
        control.pause(site.cluster.system)
    site.finish(THIRD)
    site.run(command.roll_back, with_data=True)
    assert data.replaced[-1] == (DB, f"before-{clone}")


def test_data_that_has_returned_once_returns_again_after_a_later_update(site: Site, data: ClaimData) -> None:
    site.finish(SECOND)
    site.run(command.roll_back, with_data=True)
    reconcile(site.cluster, 1)
    control.pause(site.cluster.system)
    site.objects.namespaces = set()
    site.update(THIRD)
    control.pause(site.cluster.system)
    site.objects.namespaces = {"shop"}
    site.finish(child(THIRD, 4))
    site.run(command.roll_back, with_data=True)
    assert data.replaced == [(DB, "before-1"), (DB, "before-2")]


def test_the_plan_does_not_expire_while_data_returns(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace_slowly(*_: object) -> list[str]:
        with control.connect(site.cluster.system) as config_map:
            control.modify(config_map, lambda stored: replace(stored or STARTED, waited=3000))
        deadline = time.monotonic() + 30
        while site.cluster.rollout.waited:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        return []

    site.finish(SECOND)
    monkeypatch.setattr("nodebake.agent.update.command.offer._RENEWAL_S", 0.01)
    monkeypatch.setattr("nodebake.agent.backup.restore.replace", replace_slowly)
    site.run(command.roll_back, with_data=True)
    assert site.cluster.rollout.is_running
