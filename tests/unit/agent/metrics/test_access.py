"""Test how long a decision about a token is valid."""

from http import HTTPStatus

import pytest

from nodebake.agent.metrics.access import Permissions


@pytest.mark.parametrize(
    "history",  # seconds, the API's answer, and the expected result
    [
        pytest.param([(0, 200, 200), (299, 403, 200), (300, 403, 403), (301, 503, 503)], id="revoked"),
        pytest.param([(0, 200, 200), (300, 401, 401), (301, 503, 503)], id="expired"),
        pytest.param([(0, 200, 200), (3599, 503, 200), (3600, 503, 503)], id="outage"),
        pytest.param([(0, 503, 503), (1, 403, 403), (2, 200, 200)], id="granted"),
    ],
)
def test_a_permission_lasts_five_minutes_or_an_hour_without_the_api(history: list[tuple[int, int, int]]) -> None:
    remaining = list(history)
    permissions = Permissions(lambda _: HTTPStatus(remaining[0][1]), lambda: remaining[0][0])
    while remaining:
        assert permissions.check("Bearer token") == remaining.pop(0)[2]


@pytest.mark.parametrize("header", ["", "Bearer ", "Basic YTpi", "Bearer a\r\n Impersonate-User: b", "Bearer ä"])
def test_only_bearer_tokens_reach_the_api(header: str) -> None:
    assert Permissions(lambda _: HTTPStatus.OK).check(header) == HTTPStatus.UNAUTHORIZED
