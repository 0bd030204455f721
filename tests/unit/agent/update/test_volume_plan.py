"""An update copies the claims that it may change, and its rollback prints the commands that restore them."""

from __future__ import annotations

import io
import json
import time
from collections.abc import Collection
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodebake import kubectl_plugin
from nodebake.agent.update.command import control, image_plan, offer, volume_plan
from nodebake.agent.update.command import main as command
from nodebake.agent.volumes.moment import Outcome
from nodebake.agent.volumes.survey import Claim
from nodebake.protocol import facts, paths
from nodebake.protocol.claims import Coverage, Method
from nodebake.protocol.descent import Head
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.facts import DENIED, LOGINS, Facts, Topic
from nodebake.protocol.rotation import CA, Keys, RotationStep
from tests.support.coordinator import STARTED, Cluster
from tests.support.generations import FIRST, REKEYED, child
from tests.support.plans import Site

Output = pytest.CaptureFixture[str]
SECOND = child(FIRST, 2)
THIRD = child(SECOND, 3)


def claim(name: str, method: Method = Method.COMMAND, reason: str = "") -> Claim:
    return Claim(name, {"metadata": {"uid": "1"}}, {}, [{"workload": name.partition("-")[0]}], Coverage(method, reason))


class Target:
    """Replaces save.save(). Copies are numbered from 1.

    Attributes:
        problem: Why copies fail, or "".
        saved: The name of each copied claim, with the generation that the copy precedes.
    """

    def __init__(self, site: Site) -> None:
        self.problem = ""
        self.saved: list[tuple[str, int]] = []
        self._site = site

    def __call__(self, _: object, names: Collection[str], *, before: int) -> list[Outcome]:
        assert not self._site.cluster.rollout.is_started, "a hook could run during the copy"
        if self.problem:
            return [Outcome(name, None, self.problem, "0 of yesterday") for name in names]
        outcomes = []
        for name in names:
            self.saved.append((name, before))
            number = str(len(self.saved))
            outcomes.append(Outcome(name, Mock(id=number, describe=Mock(return_value=f"{number} of today"))))
        return outcomes


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(cluster, monkeypatch)
    site.claims += [claim("shop/db-0"), claim("blog/files", Method.FILES)]
    site.objects.namespaces = {"shop"}
    commands = lambda _, pods: ([f"stop {pods[0]['workload']}"], [f"start {pods[0]['workload']}"])  # noqa: E731
    monkeypatch.setattr(f"{volume_plan.__name__}.restore.stop_commands", commands)
    monkeypatch.setattr("sys.stdin", io.StringIO())
    return site


@pytest.fixture
def target(site: Site, monkeypatch: pytest.MonkeyPatch) -> Target:
    target = Target(site)
    monkeypatch.setattr(f"{volume_plan.__name__}.save.save", target)
    return target


def advice_of_rollback(site: Site) -> list[str]:
    site.run(command.roll_back)
    return [line.strip() for line in site.cluster.rollout.advice.splitlines()[1:]]


def test_only_the_claims_of_changed_namespaces_are_copied(site: Site, target: Target, capsys: Output) -> None:
    site.update(SECOND, dry_run=True)
    assert "copied first, with its application's command: shop/db-0\n" in capsys.readouterr().out
    assert target.saved == []
    site.finish(SECOND)
    assert target.saved == [("shop/db-0", 2)] and "shop/db-0: copy 1 of today" in capsys.readouterr().out
    site.objects.namespaces = set()
    target.problem = "the target must not be asked"
    site.finish(THIRD)


def test_new_content_under_a_tag_counts_as_a_change(
    site: Site, target: Target, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    site.objects.namespaces = set()
    monkeypatch.setattr(image_plan, "create", lambda *_: image_plan.ImagePlan({}, [], frozenset({"blog"})))
    site.update(SECOND)
    assert target.saved == [("blog/files", 2)]
    assert "with a short pause if its files keep changing: blog/files" in capsys.readouterr().out


def test_uncovered_claims_are_named_and_stop_nothing(site: Site, target: Target, capsys: Output) -> None:
    site.claims[:] = [claim(name, Method.NONE, "no target") for name in ("blog/files", "shop/db-0")]
    site.claims += [claim("blog/cache", Method.OPTED_OUT), claim("shop/cache", Method.OPTED_OUT)]
    site.update(SECOND)
    output = capsys.readouterr().out
    assert "warning: no backup covers blog/files, shop/db-0: no target\n" in output
    assert "nothing can undo what this update does to the data: shop/db-0, shop/cache\n" in output
    assert site.cluster.rollout.is_running and target.saved == []


@pytest.mark.parametrize("answer", ["", "y\n"])
def test_a_failed_copy_needs_more_than_yes(
    site: Site, target: Target, answer: str, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    target.problem = "the target is full"
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{answer}continue\n" if answer else ""))
    with pytest.raises(UpdateError, match="no new, consistent copy of shop/db-0"):
        site.update(SECOND)
    assert "the target is full. The last good copy is 0 of yesterday" in capsys.readouterr().out
    assert site.target.build.number == 1 and not site.cluster.rollout.is_active and not site.records

    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    site.update(SECOND)
    assert site.cluster.rollout.is_running


def test_the_restore_runs_on_the_machine_with_the_mounted_target(
    site: Site, target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{volume_plan.__name__}.backup_target.mount_point", lambda _: "/mnt/backups")
    monkeypatch.setattr(volume_plan, "identity", lambda _: Mock(node="control-2"))
    site.finish(SECOND)
    [line] = [line for line in advice_of_rollback(site) if line.startswith("kubectl nodebake")]
    assert kubectl_plugin.parse(line.split()[2:]).node == "control-2"


def test_a_rollback_prints_the_commands_and_takes_no_copy(site: Site, target: Target, capsys: Output) -> None:
    site.claims += [claim("shop/db-1"), claim("shop/web")]
    site.finish(SECOND)
    capsys.readouterr()
    target.problem = "the target must not be asked"
    assert advice_of_rollback(site) == [
        "# shop/db-0: copy 1 of today",
        "# shop/db-1: copy 2 of today",
        "stop shop/db",
        "kubectl nodebake restore shop/db-0 --copy 1 --yes",
        "kubectl nodebake restore shop/db-1 --copy 2 --yes",
        "start shop/db",
        "# shop/web: copy 3 of today",
        "stop shop/web",
        "kubectl nodebake restore shop/web --copy 3 --yes",
        "start shop/web",
    ]
    assert site.cluster.rollout.advice in capsys.readouterr().out


def test_a_rollback_keeps_the_claims_that_a_recorded_command_would_delete(
    site: Site, target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    scale = "kubectl -n shop scale statefulset/db --replicas=0"
    monkeypatch.setattr(volume_plan.restore, "stop_commands", lambda *_: ([scale], []))
    site.finish(SECOND)
    spec = {"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}
    monkeypatch.setattr(volume_plan.restore, "get_object", lambda *_: {"spec": spec})
    advice = advice_of_rollback(site)
    assert '"whenScaled":"Retain"' in advice[advice.index(scale) - 1]


def test_many_commands_stay_out_of_the_rollout(site: Site, target: Target, capsys: Output) -> None:
    site.claims += [claim(f"shop/db-{number}") for number in range(1, 400)]
    site.finish(SECOND)
    site.run(command.roll_back)
    assert "restore shop/db-399" in capsys.readouterr().out
    assert site.cluster.rollout.advice.endswith("rollback --dry-run")


@pytest.mark.parametrize(("problem", "text"), [("", "copy 1 of today"), ("full", "NOT COPIED")])
def test_a_copy_after_a_failed_update_is_not_offered(
    site: Site, target: Target, problem: str, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    target.problem = problem
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    site.update(SECOND)
    control.pause(site.cluster.system)
    target.problem = ""
    site.finish(THIRD)
    assert target.saved[-1] == ("shop/db-0", 3)
    assert advice_of_rollback(site)[0].startswith(f"# shop/db-0: {text}")


def test_an_update_after_a_rollback_replaces_the_earlier_copies(site: Site, target: Target) -> None:
    site.finish(SECOND)
    site.run(command.roll_back)
    site.finish()
    site.objects.namespaces = {"blog"}
    site.finish(THIRD)
    assert [line for line in advice_of_rollback(site) if "#" in line] == ["# blog/files: copy 2 of today"]


def test_an_update_after_a_paused_rollback_keeps_the_earlier_copies(site: Site, target: Target) -> None:
    """The rollback pauses if the old application refuses the migrated data, which the new copy has too."""
    site.finish(SECOND)
    site.run(command.roll_back)
    control.pause(site.cluster.system)
    site.finish(THIRD)
    assert advice_of_rollback(site)[0] == "# shop/db-0: copy 1 of today"


def test_copies_that_cannot_be_recorded_need_more_than_yes(
    site: Site, target: Target, monkeypatch: pytest.MonkeyPatch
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
    site: Site, target: Target, head: Head, waits: bool, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    files = {paths.GENERATION: head.to_json().encode(), paths.FACTS: json.dumps(head.facts).encode()}
    monkeypatch.setattr(site, "_files", lambda _: files)
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\n"))
    site.update(head)
    assert ("run: kubectl nodebake backup volumes shop/db-0\n" in capsys.readouterr().out) != waits
    assert site.cluster.rollout.is_running and bool(target.saved) == waits


def test_a_key_rotation_needs_more_than_yes_only_if_it_skips_a_copy(site: Site, target: Target, capsys: Output) -> None:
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


def test_the_plan_does_not_expire_during_a_long_copy(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def copy_slowly(*_: object, **__: object) -> list[Outcome]:
        with control.connect(site.cluster.system) as config_map:
            control.modify(config_map, lambda stored: replace(stored or STARTED, waited=3000))
        deadline = time.monotonic() + 30
        while site.cluster.rollout.waited:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        return []

    monkeypatch.setattr(offer, "_RENEWAL_S", 0.01)
    monkeypatch.setattr(f"{volume_plan.__name__}.save.save", copy_slowly)
    site.update(SECOND)
    assert site.cluster.rollout.is_running
