"""The initrd's choice between the halves of a mirror.

tests/lab/disks/test_mirror.py uses real arrays and real firmware.
"""

from __future__ import annotations

import pytest

from nodebake.builder.artifacts.operating_system.boot_mirror import Half, choose


def half(name: str, events: int, *, alone: bool = False, complete: bool = True) -> Half:
    return Half(name, name, name, name, name, events, is_complete=complete, was_alone=alone)


# The halves, the firmware's record, and the chosen halves or a part of the refusal
CASES = {
    "intact": ([half("a", 5), half("b", 5)], "ab", "ab"),
    "power cut between the superblocks": ([half("a", 5), half("b", 6)], "ab", "ab"),
    "mainboard of another machine": ([half("a", 5), half("b", 5)], "xy", "ab"),
    "pulled while off": ([half("b", 5)], "ab", "b"),
    "stale half alone": ([half("a", 5)], "b", "out of date"),
    "half of an earlier installation": ([half("a", 9, alone=True)], "xy", "out of date"),
    "one half and a new mainboard": ([half("a", 5)], "", "a"),
    "stale half returns after one event": ([half("a", 5), half("b", 6, alone=True)], "b", "b"),
    "stale half returns with a new mainboard": ([half("a", 5), half("b", 9, alone=True)], "", "b"),
    "replaced half returns": ([half("a", 5), half("b", 9), half("c", 9)], "bc", "bc"),
    "record is older than the disks": ([half("a", 5), half("b", 9, alone=True)], "a", "out of date"),
    "both ran alone": ([half("a", 7, alone=True), half("b", 9, alone=True)], "", "data differs"),
    "both ran alone elsewhere": ([half("a", 9, alone=True), half("b", 9, alone=True)], "ab", "data differs"),
    "the operator has chosen before": ([half("a", 7, alone=True), half("b", 9, alone=True)], "a", "a"),
    "rebuild continues": ([half("a", 9, complete=False), half("b", 9)], "b", "ab"),
    "half-rebuilt disk alone": ([half("a", 9, complete=False)], "", "complete copy"),
    "half-rebuilt disk and stale half": ([half("a", 5), half("c", 9, complete=False)], "b", "out of date"),
}


@pytest.mark.parametrize("case", CASES)
def test_only_current_halves_start_without_a_question(case: str) -> None:
    halves, record, expected = CASES[case]
    for order in (halves, halves[::-1]):
        chosen, reason = choose(order, list(record))
        if " " in expected:
            assert not chosen and expected in reason
        else:
            assert sorted(entry.uuid for entry in chosen) == list(expected) and chosen[0].is_complete
