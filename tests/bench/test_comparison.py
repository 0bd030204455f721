"""The comparisons with the previous release take turns, and count correctly."""

import pytest

from tests.bench import compare_scale, comparison, measure
from tests.bench.comparison import CURRENT, PREVIOUS, TOTAL


def test_the_versions_take_turns_to_go_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(measure, "sync_pending", lambda: None)
    times = iter([1, 2, 3, 4, 5, 60])
    assert comparison.alternate(lambda _: {TOTAL: next(times)}, 3) == {PREVIOUS: {TOTAL: 4}, CURRENT: {TOTAL: 3}}


def test_a_task_lasts_until_the_next_one_starts() -> None:
    lines = [(2, "os:amd64\n"), (42, "node:a\n"), (43, "node:b\n"), (45, "report\n"), (46, "Next:\n")]
    seconds = compare_scale.by_task(lines, 50)
    assert [seconds[name] for name in ("os", "node", "report", "left out by `scale`")] == [40, 3, 5, 42]
