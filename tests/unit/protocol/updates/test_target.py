"""Test how plans move the target, and which of its copies wins."""

import json
from dataclasses import replace
from itertools import permutations

import pytest

from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import Rollout, RolloutState
from nodebake.protocol.updates.target import TARGET, Build, ClusterTarget, latest
from tests.support.updates.generations import build, target_after


@pytest.mark.parametrize(
    ("plans", "rollback_build", "confirmed", "last_finished"),
    [
        ("", None, 1, 1),
        ("1", None, 1, 1),
        ("2 3", 2, 3, 3),
        ("2 3?", 2, 3, 2),
        ("2? 3?", 1, 3, 1),
        ("2 2?", 1, 2, 2),
        ("2 2? 3?", 2, 3, 2),
        ("2 3 2?", 2, 3, 2),
        ("2 3 2 2", 2, 3, 2),
        ("2 3 2? 4?", 2, 4, 2),
        ("2 3 2 3?", 2, 3, 2),
    ],
)
def test_the_rollback_generation_has_finished_and_was_not_withdrawn(
    plans: str, rollback_build: int | None, confirmed: int, last_finished: int
) -> None:
    target = target_after(plans)
    assert target.rollback_build == (rollback_build and build(rollback_build))
    assert (target.confirmed, target.last_finished) == (build(confirmed), build(last_finished))


def test_only_the_two_targets_are_accepted() -> None:
    target = target_after("2 3? 4")
    assert [number for number in range(6) if target.accepts(build(number).generation)] == [2, 4]
    assert not target.accepts(Generation(2, "fork"))


def test_the_last_plan_wins_with_what_any_copy_knows() -> None:
    rollback = target_after("2 3 2?")
    copies = [None, ClusterTarget.first(build(9)), target_after("2 3"), rollback]
    assert {latest(order) for order in permutations(copies)} == {rollback}
    finished = replace(rollback, is_finished=True)
    assert latest([rollback, finished, replace(rollback, is_restored=True)]) == replace(finished, is_restored=True)


def test_a_plan_after_a_restore_exceeds_those_that_the_backup_lacks() -> None:
    backup = target_after("2").found_in("old")
    lost = backup.moved_to(build(3), 1000).moved_to(build(4), 2000)
    restored = backup.found_in("new").found_in("new")
    planned = restored.moved_to(restored.build, 3000).found_in("new")
    assert [target.is_restored for target in (backup, restored, planned)] == [False, True, False]
    assert latest([lost, planned]) == planned


def test_only_the_running_rollout_of_a_plan_deploys_its_target() -> None:
    target = target_after("2?")
    rollout = Rollout("", 2, 1.0, 10, 60, state=RolloutState.UPDATING, provisional_generation=2, target=target)
    states = [state for state in RolloutState if replace(rollout, state=state).deploys(target)]
    assert states == [RolloutState.UPDATING, RolloutState.VERIFYING, RolloutState.COMMITTING]
    assert not rollout.deploys(target_after("2? 2?"))
    assert not rollout.deploys(replace(target, is_restored=True))


def test_a_target_survives_json_with_fields_of_a_later_version() -> None:
    target = target_after("2 3")
    fields = json.loads(target.to_json()) | {"later": 1}
    fields["build"].append("later")
    parsed = TARGET.convert(fields)
    assert parsed == target and isinstance(parsed.previous, Build)


@pytest.mark.parametrize("text", ["", "{", "[]", "null", "{}", '{"build": 1, "confirmed": []}'])
def test_a_damaged_target_is_refused(text: str) -> None:
    with pytest.raises(UnreadableRecord):
        TARGET.parse(text)
