"""Test the delays of the agent's retries, and how often a failure is logged."""

import logging
import time

import pytest

from nodebake.agent.kube.backoff import Backoff, RetryLoop


def test_delays_grow_up_to_the_maximum_until_a_reset() -> None:
    backoff = Backoff(1, maximum=5, jitter=0)
    assert [backoff.next_delay() for _ in range(5)] == [1, 2, 4, 5, 5]
    assert backoff.next_delay(limit=3) == 3
    assert backoff.next_delay() == 5
    backoff.reset()
    assert backoff.next_delay() == 1


def test_delays_vary_by_a_fifth() -> None:
    backoff = Backoff(10, maximum=10)
    delays = [backoff.next_delay() for _ in range(2000)]
    assert 8 <= min(delays) < 9
    assert 11 < max(delays) <= 12


def test_a_failure_is_logged_when_it_changes_and_every_five_minutes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    retry = RetryLoop("watch Nodes")
    for reason in ("refused", "refused", "timed out", "timed out"):
        retry.failed(OSError(reason))
    now += 301
    retry.failed(OSError("timed out"))
    logged = ("refused", "timed out", "timed out")
    assert caplog.messages == [f"cannot watch Nodes: {reason}; trying again" for reason in logged]


def test_a_success_resets_the_delay_and_is_logged_only_after_a_failure(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    retry = RetryLoop("watch Nodes", maximum=15)
    retry.succeeded()
    delays = [retry.failed(OSError("refused")) for _ in range(10)]
    assert 12 <= delays[-1] <= 18
    retry.succeeded()
    retry.succeeded()
    assert retry.failed(OSError("refused")) <= 0.6
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO", "WARNING"]
