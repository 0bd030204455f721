"""Test that copies of the generation record can be merged in any order, and any number of times."""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.agent.host import generations
from nodebake.agent.host.system import System
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.rotation import Keys
from tests.support.updates.generations import FIRST, FORK, NEWEST, REKEYED, build, target_after

EMPTY = GenerationRecord()


def finished(number: int) -> Finished:
    return Finished(build(number).generation, Keys(), {"kubernetes": "v1.37.1"})


def random_copies(seed: int) -> list[GenerationRecord]:
    """Return three copies from different times of one cluster's history, each with only some parts."""
    chance = random.Random(seed)  # noqa: S311 - a failure must be repeatable
    copies = []
    for _ in range(3):
        target = target_after(chance.choice(("", "2?", "2", "2 3?", "2 3", "2 3 2")))
        target = replace(target, is_restored=chance.random() < 0.3, keys_begun=chance.randrange(3))
        copy = GenerationRecord(
            chance.choice((None, FIRST, REKEYED, NEWEST)),
            chance.choice((None, target, target)),
            chance.choice((None, finished(1), finished(2), finished(3))),
            {f"control-{number}": build(number).generation for number in chance.sample((2, 3, 4), 2)},
        )
        copies.append(copy.merge(EMPTY))
    return copies


def test_order_and_repetition_do_not_matter() -> None:
    for seed in range(500):
        first, second, third = random_copies(seed)
        merged = first.merge(second)
        assert merged == second.merge(first), seed
        assert merged == merged.merge(merged) == merged.merge(first) == second.merge(merged), seed
        assert merged.merge(third) == first.merge(second.merge(third)), seed
        assert GenerationRecord.parse(merged.to_json()) == merged, seed


def test_each_part_comes_from_the_copy_that_is_later_in_that_part() -> None:
    backup = GenerationRecord(FIRST, target_after("2 3 2"), finished(2))
    merged = backup.merge(GenerationRecord(NEWEST, target_after("2 3"), finished(3)))
    assert merged == GenerationRecord(NEWEST, backup.target, finished(3))


def test_the_first_copy_wins_a_contradiction() -> None:
    ours = GenerationRecord(NEWEST, target_after("2"), finished(2))
    theirs = GenerationRecord(NEWEST, target_after("3"), finished(2)._replace(generation=REKEYED.generation))
    assert ours.merge(theirs) == ours
    assert theirs.merge(ours) == theirs


def test_a_survivor_of_a_fork_does_not_make_the_other_control_planes_behind() -> None:
    in_etcd = GenerationRecord(NEWEST, finished=finished(3))
    assert in_etcd.merge(GenerationRecord(FORK, finished=finished(9))) == in_etcd


def test_an_installation_is_finished_once_all_control_planes_have_it_at_the_same_time() -> None:
    record = GenerationRecord(finished=finished(1))
    for name, number in (("a", 3), ("a", 2), ("b", 3)):  # "a" is reinstalled from an older ISO
        record = record.with_installation(name, finished(number), "ab")
        assert record.finished == finished(1)
    record = record.with_installation("a", finished(3), "ab")
    assert record == GenerationRecord(finished=finished(3))
    assert record.with_installation("a", finished(2), "a") == record


@pytest.mark.parametrize("text", ["", "[]", "{}", "7", GenerationRecord(NEWEST).to_json()[:-1]])
def test_a_damaged_record_is_refused(text: str) -> None:
    with pytest.raises(UnreadableRecord):
        GenerationRecord.parse(text)


def test_fields_of_later_versions_are_ignored() -> None:
    record = GenerationRecord(NEWEST, target_after("2"), finished(2))
    fields = json.loads(record.to_json()) | {"later": 1}
    fields["finished"].append("later")
    assert GenerationRecord.parse(json.dumps(fields)) == record


def test_simultaneous_writers_of_one_disk_lose_nothing(tmp_path: Path) -> None:
    copies = [GenerationRecord(installed_by_hand={str(number): FIRST.generation}) for number in range(16)]
    with ThreadPoolExecutor(len(copies)) as pool:
        list(pool.map(generations.remember, [System(tmp_path)] * len(copies), copies))
    assert len(generations.record(System(tmp_path)).installed_by_hand) == len(copies)
