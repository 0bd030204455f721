"""The measuring of a crowd, on a small one; no time is asserted."""

from __future__ import annotations

import pytest

from nodebake.builder.lab import host
from tests.bench import crowd
from tests.bench.crowd import Result, Way
from tests.support.needs import unavailable


@pytest.fixture(autouse=True, scope="module")
def what_the_lab_needs() -> None:
    if (error := host.missing_requirement()) is not None:
        unavailable(str(error))


@pytest.mark.slow
@pytest.mark.parametrize("way", [Way("at once", 0, 0), Way("spread, to one that takes one", 1, 1)])
def test_all_get_their_payload(way: Way) -> None:
    result = crowd.run(way, 6, 2_000_000, 3)
    assert result.failed == 0 and 0 < result.first <= result.median <= result.last
    assert result.peak <= 6
    assert (result.retried > 0) <= (way.limit > 0)


def test_the_table_has_a_row_for_each() -> None:
    result = Result(Way("at once", 0, 0), 1, 2, 3, 500, 4, 5, 6, 0)
    assert "| at once | 1 s, 2 s, 3 s | 500 | 4 machines, 5 times | 6 |" in crowd.markdown([result], "a build host")
