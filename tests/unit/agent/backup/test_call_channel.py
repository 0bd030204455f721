"""The control plane's end of the connection, when the node is gone, silent or compromised."""

import itertools
from contextlib import closing
from types import SimpleNamespace

import pytest

from nodebake.agent.backup import call_channel
from nodebake.agent.volumes import messages
from nodebake.agent.volumes.calls import ListSetAside
from nodebake.agent.volumes.messages import Response
from nodebake.protocol.errors import AgentError


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("exec cat >/dev/null", "the connection has ended"),
        ("cat >/dev/null; true", "has not answered"),
        (
            """while echo '{"call": 1, "work": '$((n += 1))}; do timeout 0.05 cat >/dev/null && exit; done""",
            "has made no progress",
        ),
        ("head -c 4200000 /dev/zero; cat >/dev/null", "it is too long"),
        ("""echo '{"call": 1, "result": 1}'; cat >/dev/null""", "cannot read the node's answer"),
        ("""printf '%s\\n' '{"call": 1, "error": "\\u001b[2J"}'; cat >/dev/null""", r"on worker-1: \?\[2J"),
    ],
)
def test_a_faulty_node_gets_one_error(script, reason, monkeypatch):
    monkeypatch.setattr(messages, "BEAT_S", 0.05)
    monkeypatch.setattr(messages, "SILENCE_S", 0.2 if reason == "has not answered" else 60)
    if reason == "has made no progress":
        monkeypatch.setattr(call_channel, "QUICK_S", 0.2)
        monkeypatch.setattr(call_channel, "_CLEANUP_S", 0.2)
    command = ["sh", "-c", f"grep -q call; {script}"]
    with closing(call_channel.Channel(command, "worker-1")) as opened, pytest.raises(AgentError, match=reason):
        opened.call(ListSetAside("shop/db"), int)


def test_a_connection_that_lets_a_quick_call_time_out_in_silence_is_given_up(monkeypatch):
    for module, name in ((messages, "BEAT_S"), (call_channel, "QUICK_S"), (call_channel, "_CLEANUP_S")):
        monkeypatch.setattr(module, name, 0.1)
    with closing(call_channel.Channel(["sh", "-c", "cat >/dev/null; true"], "worker-1")) as opened:
        with pytest.raises(AgentError):
            opened.call(ListSetAside("shop/db"), int)
        assert not opened.is_open


def test_a_call_that_progresses_has_no_time_limit(monkeypatch):
    monkeypatch.setattr(call_channel, "time", SimpleNamespace(monotonic=itertools.count(step=3600).__next__))
    responses = [*(Response(work=hour) for hour in range(1, 100)), Response(result={"is_done": True})]
    assert call_channel._follow(iter(responses), "worker-1", int, is_quick=False) == {"is_done": True}
