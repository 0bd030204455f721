"""Every kind of restore passes every guard, before a pod stops."""

from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta

import pytest

from nodebake.agent.backup import downtime, node_client, restore
from nodebake.agent.backup.hold_owner import Hold, Owner
from nodebake.agent.backup_store.index import Instant
from nodebake.agent.cli import restore_claim
from nodebake.agent.restore.application import main, plan
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.rollout import RolloutState
from tests.support.backup.restore_site import KINDS, MB, NOON, Site
from tests.support.updates.coordinator import STARTED
from tests.support.updates.generations import target_after

HOUR = timedelta(hours=1)
each_kind = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


def update(state):
    return replace(STARTED, state=state, target=target_after("1"))


@each_kind
def test_the_pods_have_stopped_when_the_data_is_replaced(site, kind):
    site.restore(kind)
    assert site.filled == {"shop/db": False}
    holds = downtime.unfinished(site.api).values()
    assert [hold.owner for hold in holds] == (["rollback"] if kind == "rollback" else []), "its rollout releases it"
    assert len(site.held) == len(holds)


@each_kind
def test_a_retired_key_needs_more_than_yes(site, kind, capsys):
    site.retire_key()
    with pytest.raises(AgentError, match="only a retired key opens"):
        site.restore(kind)
    assert site.is_untouched and "could have forged" in capsys.readouterr().out
    site.answer("y\n")
    site.restore(kind)
    assert site.filled


@pytest.mark.parametrize("is_archive", [False, True])
def test_naming_a_copy_does_not_vouch_for_its_retired_key(site, tmp_path, is_archive):
    site.retire_key()
    site.found.copies = [replace(copy, size=1) for copy in site.found.copies]
    output = tmp_path / "copy.tar" if is_archive else None
    with pytest.raises(AgentError, match="only a retired key opens"):
        restore_claim.restore("shop/db", "db", "", output, empty=False, dry_run=False, yes=True)
    assert site.is_untouched and not list(tmp_path.glob("*.tar*"))


@pytest.mark.parametrize("kind", ["namespace", "site", "rollback"])
def test_one_answer_covers_all_claims(tmp_path, monkeypatch, kind):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    site.retire_key()
    site.answer("y\n")
    site.restore(kind)
    assert site.filled.keys() == {"shop/db", "shop/files"}


@each_kind
def test_the_room_is_checked_before_pods_stop(site, kind):
    site.usable_bytes = 60 * MB
    with pytest.raises(AgentError, match=r"the disk of /srv/db on worker-1 is too full\. Free 41 MB"):
        site.restore(kind)
    assert site.is_untouched


@pytest.mark.parametrize("kind", ["namespace", "rollback"])
def test_claims_that_stop_together_must_fit_on_their_disk_together(tmp_path, monkeypatch, kind):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    site.usable_bytes = 150 * MB
    with pytest.raises(AgentError, match="Free 51 MB"):
        site.restore(kind)
    assert site.is_untouched


def test_the_volumes_of_a_node_with_version_0_5_may_be_on_different_disks(tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    site.usable_bytes = 150 * MB
    site.disk = 0
    site.restore("rollback")
    assert len(site.filled) == 2


@each_kind
def test_a_newer_backup_disk_is_noticed(site, kind):
    site.use_other_disk(NOON + HOUR)
    if kind == "rollback":  # it knows its copy, so it needs the other disk only if this one lacks that copy
        site.found.copies = []
    with pytest.raises(AgentError, match="may be on another backup disk, which was in use until 2027-01-01 13:00"):
        site.restore(kind)
    assert site.is_untouched


@each_kind
def test_an_older_backup_disk_is_no_obstacle(site, kind):
    site.use_other_disk(NOON - HOUR)
    site.restore(kind)
    assert site.filled


def test_an_archive_notices_a_newer_backup_disk(site, tmp_path):
    site.use_other_disk(NOON + HOUR)
    with pytest.raises(AgentError, match="may be on another backup disk"):
        restore_claim.restore("shop/db", "", "", tmp_path / "copy.tar", empty=False, dry_run=False, yes=True)


@each_kind
def test_a_running_update_stops_all_but_its_rollback(site, kind):
    site.rollout = update(RolloutState.UPDATING)
    with nullcontext() if kind == "rollback" else pytest.raises(AgentError, match="kubectl nodebake update pause"):
        site.restore(kind)
    assert site.is_untouched == (kind != "rollback")


@pytest.mark.parametrize("kind", ["claim", "namespace"])
def test_an_update_that_starts_during_the_question_stops_the_restore(site, kind, monkeypatch):
    def answer(_):
        site.rollout = update(RolloutState.UPDATING)
        return "y"

    site.retire_key()
    monkeypatch.setattr("nodebake.agent.host.question.ask", answer)
    with pytest.raises(AgentError, match="is running"):
        site.restore(kind)
    assert site.is_untouched


@each_kind
def test_a_paused_update_stops_no_restore(site, kind):
    site.rollout = update(RolloutState.PAUSED)
    site.restore(kind)
    assert site.filled


@each_kind
def test_only_a_namespace_waits_for_the_last_machine_of_a_paused_update(site, kind):
    site.rollout = replace(update(RolloutState.PAUSED), assignments={"worker-2": object()})
    with pytest.raises(AgentError, match="is running") if kind == "namespace" else nullcontext():
        site.restore(kind)
    assert site.is_untouched == (kind == "namespace")


@pytest.mark.parametrize("kind", ["namespace", "site"])
@pytest.mark.parametrize("instant", Instant)
def test_claims_from_several_instants_need_more_than_yes(tmp_path, monkeypatch, capsys, kind, instant):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    site.mark(instant)
    if instant == Instant.SEVERAL:
        with pytest.raises(AgentError, match="data from different times"):
            site.restore(kind)
        assert site.is_untouched
        site.answer("y\n")
    site.restore(kind)
    assert len(site.filled) == 2
    assert ("from one instant" in capsys.readouterr().out.lower()) == (instant != Instant.ONE)


@each_kind
def test_a_single_claim_is_from_one_instant(site, kind):
    site.mark(Instant.SEVERAL)
    site.restore(kind)
    assert site.filled


@pytest.mark.parametrize("has_survived", [True, False])
def test_a_site_mixes_no_times_unasked(tmp_path, monkeypatch, has_survived):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    site.mark(Instant.ONE)
    if has_survived:
        site.surviving = {"files"}
    else:
        site.found.copies[1] = replace(site.found.copies[1], run=2)
    with pytest.raises(AgentError, match="sudo nodebake restore namespace shop"):
        site.restore("site")
    assert site.is_untouched


def test_a_repeated_restore_of_a_site_does_not_take_its_own_copies_for_surviving_data(tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    site.usable_bytes = 150 * MB
    with pytest.raises(AgentError, match="too full"):
        site.restore("site")
    site.usable_bytes = 150 * MB
    with pytest.raises(AgentError, match="db: its data is in place"):
        site.restore("site")
    assert len(site.filled) == 2


def test_one_of_an_operators_claims_goes_back_only_if_its_copy_is_named(tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    owner = {"apiVersion": "example.com/v1", "kind": "Database", "name": "a", "uid": "1"}
    for claim in site.api.items("/api/v1/namespaces/shop/persistentvolumeclaims"):
        site.api.objects[restore.claim_path(f"shop/{claim['metadata']['name']}")]["metadata"]["ownerReferences"] = [
            owner
        ]
    with pytest.raises(AgentError, match=r"(?s)other claims of the Database a.*add: --copy db"):
        site.restore("claim")
    assert site.is_untouched
    restore_claim.restore("shop/db", "db", "", None, empty=False, dry_run=False, yes=True)
    assert site.filled


@pytest.mark.parametrize(("earlier_copies", "warning"), [(2, "may not be from one"), (1, "NOT FROM ONE INSTANT")])
def test_version_0_4_has_counted_its_runs_by_itself(tmp_path, monkeypatch, capsys, earlier_copies, warning):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    site.mark(Instant.ONE)
    for position, copy in enumerate(site.found.copies[:earlier_copies]):
        site.found.copies[position] = replace(copy, repository=replace(copy.repository, name="restic-key"))
    site.answer("y\n")
    site.restore("site")
    assert warning in capsys.readouterr().out


def test_a_dead_node_keeps_only_its_own_volumes_held(tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch, ["db", "files"])
    downtime.begin(site.api, ["shop/db", "shop/files"], Hold(Owner.NAMESPACE, "restore"))
    call = node_client.call

    def unless_dead(api, node_name, request):
        if request.volume.name == "db":
            raise AgentError("the volume's node is not Ready")
        return call(api, node_name, request)

    monkeypatch.setattr(node_client, "call", unless_dead)
    with pytest.raises(AgentError, match="is not Ready"):
        main.cancel(site.system, plan.Options("shop", yes=True))
    assert site.held == {"db"} and downtime.unfinished(site.api).keys() == {"shop/db"}
