"""The node's end of the connection, when a call dies, or when the control plane is gone."""

import json
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from nodebake.agent.backup.call_channel import Channel
from nodebake.agent.volume_service import main
from nodebake.agent.volumes.calls import Call
from nodebake.agent.volumes.messages import Request
from nodebake.protocol.errors import AgentError

SERVICE = """
import os, pathlib, sys, time
from nodebake.agent.volume_service import dispatcher
from nodebake.agent.volumes import messages
def carry_out(request, caller):
    if request.fields["action"] == "die":
        os.kill(os.getpid(), 9)
    if request.fields["action"] == "vote":
        return {"verdicts": [caller.vote(is_ready, int) for is_ready in (True, False, True)]}
    if request.fields["action"] == "lose patience":
        try:
            caller.vote(True, sys.exit)
        except SystemExit:
            pathlib.Path("gave up").touch()
        return {"verdict": caller.vote(False, int)}
    if request.fields["action"] == "hang":
        try:
            with caller.interruptible():
                pathlib.Path("begun").touch()
                time.sleep(60)
        finally:
            pathlib.Path("cleaned up").touch()
    return {"service": os.getppid(), "padding": "x" * (1 << 20)}
os.chdir(sys.argv[1])
messages.SILENCE_S = float(sys.argv[2])
dispatcher.Dispatcher(messages.REQUEST.parse, carry_out).run()
"""


@dataclass(frozen=True)
class Act(Call[dict]):
    action: str


def service(folder, silence_s=60):
    return [sys.executable, "-c", SERVICE, str(folder), str(silence_s)]


def wait_for(file):
    deadline = time.monotonic() + 30
    while not file.exists():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_a_call_that_hangs_dies_or_is_cancelled_leaves_the_others_alone(tmp_path):
    check = Mock(return_value=0)
    with closing(Channel(service(tmp_path), "worker-1")) as channel, ThreadPoolExecutor(1) as pool:
        hanging = pool.submit(channel.call, Act("hang"), check)
        wait_for(tmp_path / "begun")
        first = channel.call(Act("answer"), int)
        with pytest.raises(AgentError, match="on worker-1: the process that did the work was killed"):
            channel.call(Act("die"), int)
        assert not hanging.done()

        check.side_effect = AgentError("the backup was interrupted")
        with pytest.raises(AgentError, match="interrupted"):
            hanging.result()
        assert (tmp_path / "cleaned up").exists(), "the next call could find the volume locked"
        assert channel.call(Act("answer"), int) == first


def test_each_vote_gets_its_verdict(tmp_path):
    vote = Mock(side_effect=[False, True, True])
    with closing(Channel(service(tmp_path), "worker-1")) as channel:
        assert channel.call(Act("vote"), int, vote) == {"verdicts": [False, True, True]}
    assert [call.args for call in vote.call_args_list] == [(True,), (False,), (True,)]


@pytest.mark.parametrize(("late_verdict", "expected"), [(True, [True, False]), (False, [True])])
def test_a_node_whose_pause_has_ended_at_the_barrier_stays_in_step(tmp_path, late_verdict, expected):
    votes = []

    def vote(is_ready):
        wait_for(tmp_path / "gave up")
        votes.append(is_ready)
        return is_ready and late_verdict

    with closing(Channel(service(tmp_path), "worker-1")) as channel:
        assert channel.call(Act("lose patience"), int, vote) == {"verdict": False}
    assert votes == expected


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["closed", "silent", "stopped by systemd"])
def test_a_service_whose_control_plane_is_gone_cleans_up_and_ends(tmp_path, ending):
    command = service(tmp_path, 3 if ending == "silent" else 60)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as node:
        actions = ["hang", "answer"] if ending == "silent" else ["hang"]  # nobody reads the large answer
        for number, action in enumerate(actions):
            node.stdin.write(json.dumps({"call": number, "name": "Act", "fields": {"action": action}}).encode() + b"\n")
        wait_for(tmp_path / "begun")
        if ending == "closed":
            node.stdin.close()
        elif ending != "silent":
            node.send_signal(signal.SIGTERM)
        try:
            node.wait(30)
        finally:
            node.kill()
    assert (tmp_path / "cleaned up").exists()


def test_a_cancellation_right_after_its_request_is_not_lost(tmp_path):
    with subprocess.Popen(service(tmp_path), stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as node:
        for number in range(10):
            lines = [{"call": number, "name": "Act", "fields": {"action": "hang"}}, {"call": number}]
            node.stdin.write("".join(f"{json.dumps(line)}\n" for line in lines).encode())
            responses = map(json.loads, node.stdout)
            assert next(item for item in responses if item["error"] or item["result"])["error"].endswith("was stopped")


def test_the_call_of_a_later_version_gets_an_error():
    with pytest.raises(AgentError, match="does not know the call"):
        main.answer(Request(1, "Teleport"), Mock())
