"""Test how `nodebake update BUNDLE` waits for the machines."""

import itertools
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest

from nodebake.agent.content.client import ContentError
from nodebake.agent.update.command import offer
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout

OFFER = Rollout("digest", 7, 1.0, 10, 600)
NO_ANSWER = ContentError("the handshake has timed out")


def wait_until_prepared(monkeypatch: pytest.MonkeyPatch, *answers: object) -> dict[str, MachineReport]:
    """Let the content service give these answers. Each look at the clock takes 10 seconds."""
    monkeypatch.setattr(offer, "time", Mock(monotonic=Mock(side_effect=itertools.count(0, 10))))
    monkeypatch.setattr("nodebake.agent.update.coordinator.main.fetch_reports", Mock(side_effect=answers))
    return offer.wait_until_prepared(Mock(read=lambda: OFFER), Mock(), OFFER)


def test_a_busy_control_plane_does_not_end_the_preparation(monkeypatch: pytest.MonkeyPatch) -> None:
    preparing = {"worker-1": MachineReport(phase=Phase.PREPARING)}
    ready = {"worker-1": MachineReport(phase=Phase.READY)}
    failures = [NO_ANSWER] * 5
    assert wait_until_prepared(monkeypatch, *failures, preparing, *failures, ready) == ready


def test_a_control_plane_that_stays_silent_ends_the_preparation(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ContentError, match="timed out"):
        wait_until_prepared(monkeypatch, *[NO_ANSWER] * 20, {})


def test_reports_about_an_earlier_offer_do_not_end_the_preparation(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stalled coordinator publishes the earlier rollout just before the command asks for the reports."""
    monkeypatch.setattr("time.sleep", Mock())
    monkeypatch.setattr("nodebake.agent.update.coordinator.main.publish", Mock())
    outdated = MachineReport(replace(OFFER, started=0.5).attempt_id, Phase.DONE)
    refused = MachineReport(OFFER.attempt_id, Phase.REFUSED)
    offline = MachineReport(phase=Phase.OFFLINE)
    answers = [{"worker-1": asdict(report), "worker-2": asdict(offline)} for report in (outdated, refused)]
    reports = offer.wait_until_prepared(Mock(read=lambda: OFFER), Mock(poll=Mock(side_effect=answers)), OFFER)
    assert reports == {"worker-1": refused, "worker-2": offline}
