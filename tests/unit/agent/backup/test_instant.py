"""The barrier, and the order in which a namespace's claims are copied."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import instant
from nodebake.agent.kube import masters
from nodebake.agent.volumes.calls import NOT_ALL_READY
from nodebake.protocol.errors import AgentError


def claim(name, *, command=None, unfinished_since=0, node=""):
    result = Mock(unfinished_since=unfinished_since)
    return Mock(label=name, coverage=Mock(command=command), result=result, node=node)


@pytest.mark.parametrize("vote", [True, False])
def test_the_barrier_opens_when_each_call_has_voted_or_ended(vote):
    barrier = instant.Barrier(3)
    with ThreadPoolExecutor() as pool:
        verdicts = [pool.submit(barrier.vote, is_ready) for is_ready in (True, vote)]
        is_open = bool(wait(verdicts, 0.1).done)
        barrier.leave()
    assert not is_open and [verdict.result() for verdict in verdicts] == [vote, vote]
    barrier.leave()
    assert barrier.vote(True)


def test_commands_come_before_the_files_unless_they_have_not_finished_the_last_time():
    chosen = [
        claim("large", unfinished_since=1),
        claim("hanging", command="sleep", unfinished_since=1),
        claim("small"),
        claim("dump", command="dump"),
    ]
    steps = [[claim.label for claim in step] for step in instant.steps(chosen)]
    assert steps == [["dump"], ["small", "large"], ["hanging"]]


def test_the_claims_of_failed_nodes_are_left_and_the_cause_is_the_culprits(monkeypatch):
    monkeypatch.setattr(masters, "connect", lambda *_: nullcontext())
    monkeypatch.setattr(instant, "node_of", lambda claim: claim.node)
    monkeypatch.setattr(instant, "groups", lambda step: [[claim] for claim in step])
    errors = {"patient": NOT_ALL_READY, "full": "the disk has no room for a clone"}

    def work(_api, claims, vote):
        vote(True)
        if problem := errors.get(claims[0].node):
            raise AgentError(problem)
        assert vote(True)

    step = [claim("a", node=node) for node in ("patient", "healthy", "full", "full")]
    assert instant.together(None, step, work) == ([step[0], *step[2:]], errors["full"])
