"""The two ends of the control channel, when the other end is gone, silent or compromised."""

import itertools
import signal
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from nodebake.agent.etcd import watchdog
from nodebake.agent.volumes import channel, program
from nodebake.protocol.errors import AgentError

pytestmark = pytest.mark.slow

WORKING = """
import time
from nodebake.agent.volumes import channel
from nodebake.protocol.typed_json import Reader
def work(link, request):
    try:
        with link.interruptible():
            time.sleep(60)
    finally:
        print("cleaned up", flush=True)
channel.SILENCE_S = 1
channel.Link.serve(Reader(dict[str, str], "", ""), work)
"""


@dataclass
class Request:
    password: str = "secret"


@pytest.mark.parametrize("ending", ["closed", "silent", "stopped by systemd"])
def test_a_program_whose_control_plane_is_gone_cleans_up_and_ends(ending: str) -> None:
    script = WORKING if ending == "silent" else WORKING.replace("SILENCE_S = 1", "SILENCE_S = 60")
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdin and node.stdout
        node.stdin.write(b"{}\n")
        node.stdin.flush()
        first_line = node.stdout.readline()
        if ending == "closed":
            node.stdin.close()
        elif ending != "silent":
            node.send_signal(signal.SIGTERM)
        try:
            node.wait(30)
        finally:
            node.kill()
        assert b"cleaned up" in first_line + node.stdout.read()


def test_a_finished_program_ends_even_if_the_signal_does_not_wake_it() -> None:
    script = WORKING.replace("time.sleep(60)", "return {}")
    script = script.replace("channel.SILENCE_S = 1", "channel.signal.pthread_kill = lambda *_: None")
    subprocess.run([sys.executable, "-c", script], input=b"{}\n", capture_output=True, check=True, timeout=60)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("exec cat >/dev/null", "the connection has ended"),
        ("cat >/dev/null; true", "has not answered"),
        ("head -c 4200000 /dev/zero; cat >/dev/null", "it is too long"),
        ("""echo '{"result": 1}'; cat >/dev/null""", "cannot read the node's answer"),
        ("""printf '%s\\n' '{"error": "\\u001b[2J"}'; cat >/dev/null""", r"on worker-1: \?\[2J"),
    ],
)
def test_a_faulty_node_gets_one_error(script: str, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "SILENCE_S", 0.5 if reason == "has not answered" else 60)
    with pytest.raises(AgentError, match=reason):
        channel.call(["sh", "-c", script], "worker-1", Request(), int)


def test_a_program_is_ended_only_without_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "_STALL_S", 1.5)
    script = "for n in $(seq 35); do head -c 1M /dev/zero >/dev/null; sleep 0.1; done; echo done; exec sleep 60"
    with closing(program.Program(["sh", "-c", script], must_progress=True)) as hanging:
        assert hanging.output.read() == b"done\n"
        assert hanging.wait() == -signal.SIGKILL and "no progress" in hanging.last_errors()


def test_a_job_that_progresses_has_no_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "time", SimpleNamespace(monotonic=itertools.count(step=3600).__next__))
    messages = [*(channel._Message(work=hour) for hour in range(1, 100)), channel._Message(result={"is_done": True})]
    assert channel._follow(iter(messages), "worker-1", int) == {"is_done": True}
