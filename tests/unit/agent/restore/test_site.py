"""Test how the restore of a site continues if the target has a gap, and what it leaves alone."""

import io
import re
import shlex
import zlib
from contextlib import nullcontext, redirect_stdout
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup_store import bound_claims, catalog
from nodebake.agent.backup_store.target_status import TargetStatus
from nodebake.agent.cli import parser
from nodebake.agent.etcd import backups, database
from nodebake.agent.etcd.client import EtcdError
from nodebake.agent.host import generations
from nodebake.agent.host.system import System
from nodebake.agent.install import generation_record
from nodebake.agent.restore import bundles, control_planes, progress, site
from nodebake.agent.restore.progress import Progress
from nodebake.agent.restore.site_claims import Fate, Outcome, SiteClaims
from nodebake.agent.update.machine import behind
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.rotation import Keys
from tests.support.updates.generations import FIRST, NEWEST, target_after

INDEX = bundles.Index("uid", GenerationRecord(), {"update/finished": Mock()}, NEWEST.generation.number)
OPTIONS = site.Options("", "", (), dry_run=False, yes=True)


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the steps that need a cluster. The target has one copy, with the current key."""
    steps = Mock()
    for name in ("added_images", "backups", "control_planes", "masters", "nodes", "share_payloads"):
        monkeypatch.setattr(site, name, getattr(steps, name))
    monkeypatch.setattr(bound_claims, "read", steps.claims)
    steps.claims.return_value = [bound_claims.Claim("shop/data", {}, {}, [], Mock())]
    steps.settle.return_value = Outcome("shop/data", Fate.RESTORED, "restored")
    monkeypatch.setattr(SiteClaims, "settle", lambda claims, claim: steps.settle(claims))
    monkeypatch.setattr(site, "_end_restored_rollout", lambda system: "")
    monkeypatch.setattr(site, "_RETRY_S", 0)
    steps.catalog = catalog.Catalog([steps.repository], [steps.copy])
    monkeypatch.setattr(catalog, "opened", lambda system: nullcontext(steps.catalog))
    monkeypatch.setattr(TargetStatus, "read", lambda api: TargetStatus())
    steps.masters.connect.return_value = nullcontext()
    steps.added_images.restore.return_value = []
    steps.repository.is_retired = False
    steps.copy.configure_mock(name="shop/data", is_empty=False, repository=steps.repository)
    steps.copy.time.timestamp.return_value = 1
    return steps


def install(monkeypatch: pytest.MonkeyPatch, head: Head) -> None:
    monkeypatch.setattr(behind, "installed", lambda system: behind.Installed(head, Keys()))


def test_a_damaged_bundle_stops_only_a_machine_that_needs_it(
    steps: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = System(tmp_path)
    content = steps.share_payloads.wait_for_content_service.return_value
    steps.control_planes.is_restored.return_value = False
    monkeypatch.setattr(bundles, "download", Mock(side_effect=bundles.DamagedBlobError("damaged")))
    install(monkeypatch, FIRST)
    with pytest.raises(AgentError, match="damaged"):
        site._install_generation(system, INDEX, Progress("backup"))
    assert not system.exists(paths.SITE_RESTORE) and not steps.control_planes.abandon_other_cluster.called

    install(monkeypatch, NEWEST)
    site._install_generation(system, INDEX, Progress("backup"))
    assert system.exists(paths.SITE_RESTORE) and not content.call.called


@pytest.mark.parametrize("is_restored", [False, True])
def test_workers_are_admitted_only_after_a_restore_of_etcd(steps: Mock, tmp_path: Path, is_restored: bool) -> None:
    system = System(tmp_path)
    generations.remember(system, GenerationRecord(target=replace(target_after("2"), is_restored=is_restored)))
    site._restore_applications(system, steps.catalog, Progress("backup"), OPTIONS)
    assert steps.nodes.bring_back.called == is_restored


@pytest.mark.parametrize(("patience_s", "checks"), [(300, 2), (-1, 0)])
def test_the_hooks_wait_for_the_pods_of_restored_claims(
    steps: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, patience_s: int, checks: int
) -> None:
    def claim(name: str, ready: str) -> bound_claims.Claim:
        pod = {"metadata": {}, "status": {"conditions": [{"type": "Ready", "status": ready}]}}
        return bound_claims.Claim(name, {}, {}, [pod, {"metadata": {}, "status": {"phase": "Succeeded"}}], Mock())

    monkeypatch.setattr(progress, "_POLL_S", 0)
    monkeypatch.setattr(site, "_SETTLE_S", patience_s)
    steps.claims.side_effect = [
        [claim("shop/data", ready), claim("shop/lost", "False")] for ready in ("False", "False", "True")
    ]
    steps.settle.side_effect = [steps.settle.return_value, Outcome("shop/lost", Fate.LEFT_OUT, "left out")]
    system = System(tmp_path)
    generations.remember(system, GenerationRecord(target=replace(target_after("2"), is_restored=True)))
    site._restore_applications(system, steps.catalog, Progress("backup"), OPTIONS)
    assert steps.claims.call_count == 1 + checks


def test_volumes_return_even_if_the_new_backup_of_etcd_fails(steps: Mock, tmp_path: Path) -> None:
    steps.backups.create.side_effect = EtcdError("no space")
    with pytest.raises(AgentError, match="lacks a new backup of etcd"):
        site._restore_applications(System(tmp_path), steps.catalog, Progress("backup"), OPTIONS)
    assert steps.settle.called


@pytest.mark.parametrize(("is_doubtful", "answer"), [(False, ""), (True, ""), (True, "y")])
def test_a_copy_that_may_not_be_the_newest_needs_an_answer(
    steps: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_doubtful: bool, answer: str
) -> None:
    steps.catalog.problems = ["cannot read the other repository"]
    steps.catalog.doubtful = [steps.repository] if is_doubtful else []
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    with nullcontext() if answer else pytest.raises(AgentError, match="lacks the copies that cannot be read"):
        site._restore_applications(System(tmp_path), steps.catalog, Progress("backup"), OPTIONS)
    is_certain = steps.repository not in steps.settle.call_args.args[0].found.doubtful
    assert steps.added_images.restore.called == is_certain == (bool(answer) or not is_doubtful)


def test_the_remedies_keep_the_options(steps: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = site.Options("/mnt/old disk", "c1/etcd.age", ["w1", "shop/old", "w2"], dry_run=False, yes=True)
    steps.backups.create.side_effect = EtcdError("no space")
    with pytest.raises(AgentError) as caught:
        site._restore_applications(System(tmp_path), steps.catalog, Progress("backup"), options)
    again = parser.build().parse_args(shlex.split(caught.value.remedy.partition("again: sudo nodebake")[2]))
    assert (again.target, again.copy_id, again.absent) == (options.target, options.backup, options.omitted)

    target = replace(target_after("2"), is_restored=True, is_finished=False)
    monkeypatch.setattr(generation_record, "synchronize", lambda system: GenerationRecord(target=target))
    with redirect_stdout(io.StringIO()) as output:
        site._confirm_target(System(tmp_path), options, [])
    commands = re.findall(r"sudo nodebake (update [^`\n]*)", output.getvalue())
    assert [parser.build().parse_args(line.split()).absent for line in commands] == [["w1", "w2"]] * 2


@pytest.mark.parametrize(
    ("ready", "absent", "reapplies"), [("False", [], False), ("True", [], True), ("False", ["w1"], True)]
)
def test_no_rollout_waits_for_the_pods_of_a_claim_that_is_left_out(
    steps: Mock, monkeypatch: pytest.MonkeyPatch, capsys, ready: str, absent: list[str], reapplies: bool
) -> None:
    pod = {"metadata": {}, "status": {"conditions": [{"type": "Ready", "status": ready}]}}
    steps.claims.return_value = [bound_claims.Claim("shop/cache", {}, {}, [pod], Mock())]
    monkeypatch.setattr(site.LocalVolume, "of", lambda volume: Mock(node="w1"))
    target = replace(target_after("2"), is_restored=True)
    monkeypatch.setattr(generation_record, "synchronize", lambda system: GenerationRecord(target=target))
    install(monkeypatch, FIRST)
    monkeypatch.setattr(site, "subprocess", steps.subprocess)
    steps.subprocess.run.return_value.returncode = 0
    site._confirm_target(Mock(), replace(OPTIONS, omitted=absent), ["shop/cache"])
    assert steps.subprocess.run.called == reapplies
    assert ("sudo nodebake restore shop/cache" in capsys.readouterr().out) != reapplies


@pytest.mark.parametrize("plans", ["2", "2 2?"])
def test_a_repetition_succeeds_only_after_the_rollout(monkeypatch: pytest.MonkeyPatch, plans: str) -> None:
    monkeypatch.setattr(generation_record, "synchronize", lambda system: GenerationRecord(target=target_after(plans)))
    with pytest.raises(AgentError, match="the rollout has not finished") if "?" in plans else nullcontext():
        site._confirm_target(Mock(), OPTIONS, [])


def test_a_missing_claim_fails_the_restore_and_the_remedy_leaves_it_out(steps: Mock, tmp_path: Path) -> None:
    steps.settle.side_effect = AgentError("the node does not answer")
    with pytest.raises(AgentError, match="lacks shop/data") as caught:
        site._restore_applications(System(tmp_path), steps.catalog, Progress("backup"), OPTIONS)
    assert caught.value.remedy.endswith("these claims: sudo nodebake restore site --without=shop/data")


def test_the_data_of_the_empty_cluster_is_set_aside_once(
    steps: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(site.interim, "set_aside", steps.set_aside)
    system = System(tmp_path)
    site.interim.remember(system, {"/claims/pvc": "w1"})
    for _ in range(2):
        site._restore_applications(system, steps.catalog, Progress("backup"), OPTIONS)
    steps.set_aside.assert_called_once_with(None, "/claims/pvc", "w1")


@pytest.mark.parametrize("answer", ["", "y"])
def test_images_with_a_retired_key_need_an_answer(
    steps: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str
) -> None:
    steps.repository.is_retired = True
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{answer}\n" * 2))
    site._restore_applications(System(tmp_path), steps.catalog, Progress("backup"), OPTIONS)
    assert steps.added_images.restore.called == (answer == "y")


@pytest.mark.parametrize(
    ("installed", "has_current_key", "answer", "problem"),
    [
        (NEWEST, True, "", ""),
        (NEWEST, False, "y", ""),
        (NEWEST, False, "", "retired key"),
        (FIRST, True, "y", "newer than the saved bundles"),
    ],
)
def test_a_backup_of_etcd_needs_a_trusted_key_and_its_generation(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    installed: Head,
    has_current_key: bool,
    answer: str,
    problem: str,
) -> None:
    record = GenerationRecord(finished=Finished(NEWEST.generation, Keys(), {}))
    values = {b"/nodebake/record": zlib.compress(record.to_json().encode())}
    monkeypatch.setattr(database, "value_of", lambda snapshot, key: values[key])
    monkeypatch.setattr(database, "installation", lambda snapshot: INDEX.installation)
    monkeypatch.setattr(backups, "opened", nullcontext)
    monkeypatch.setattr(backups, "has_current_key", lambda file: has_current_key)
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{answer}\n" * 2))
    install(monkeypatch, installed)
    with pytest.raises(AgentError, match=problem) if problem else nullcontext():
        control_planes._verify(Mock(), Path("backup"), INDEX)
    if not problem:
        assert "key rotation" not in caplog.text
        rotated = GenerationRecord(finished=Finished(NEWEST.generation, Keys(["first"]), {}))
        control_planes._verify(Mock(), Path("backup"), replace(INDEX, record=rotated))
        assert "replace the keys once more" in caplog.text
