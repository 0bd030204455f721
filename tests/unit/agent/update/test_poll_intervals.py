"""Test how often the content service lets the workers of a large cluster report, and what it passes on."""

import json
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.content import relay
from nodebake.agent.content.node_users import NodeUsers
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.update_round import MachineEntry
from tests.support.content_service.machine_reports import report_body

NAMES = [f"w{number}" for number in range(5000)]
WORKER = MachineEntry("worker")
BATCH = dict.fromkeys(NAMES[:500], Assignment.DRAIN)
ROLLOUT = Rollout("digest", 7, 1.0, 10, 600, state=RolloutState.UPDATING, assignments=BATCH, upcoming=NAMES[500:1000])


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> relay.Relay:
    monkeypatch.setattr(update_round, "parse", lambda _: Mock(machines=dict.fromkeys(NAMES, WORKER)))
    (tmp_path / "users").write_text(
        json.dumps({"nodes": [f"system:node:{name}" for name in NAMES], "pools": {}, "servers": {}, "workers": {}})
    )
    service = relay.Relay(Mock(read=lambda _: []), tmp_path / "key", NodeUsers(tmp_path / "users"))
    service._put_rollout(Mock(content=lambda: json.dumps(ROLLOUT.document())))
    return service


def report(service: relay.Relay, name: str, phase: Phase) -> Any:
    body = json.dumps(report_body(MachineReport(ROLLOUT.attempt_id, phase)))
    request = Mock(content=lambda _: body, peer=Mock(user=f"system:node:{name}"))
    service._post_report(request, name)
    return request.answer_json.call_args.args[0]


def test_the_sooner_a_rollout_needs_a_worker_the_more_often_the_worker_reports(service: relay.Relay) -> None:
    workers = {"w0": Phase.READY, "w500": Phase.READY, "w1000": Phase.READY, "w1": Phase.DONE}
    assert [report(service, name, phase)["interval"] for name, phase in workers.items()] == [5, 10, 50, 100]


def test_a_finished_worker_may_miss_as_many_reports_as_any_other(
    service: relay.Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    report(service, "w1000", Phase.READY)
    report(service, "w1001", Phase.DONE)
    monkeypatch.setattr("nodebake.agent.content.relay.time", Mock(monotonic=Mock(return_value=time.monotonic() + 250)))
    request = Mock()
    service._get_reports(request)
    reports = request.answer_json.call_args.args[0]
    assert (reports["w1000"]["phase"], reports["w1001"]["phase"]) == (Phase.OFFLINE, Phase.DONE)
