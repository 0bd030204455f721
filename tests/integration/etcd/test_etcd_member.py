"""Test how etcd machines ask each other for their state, and whom they trust."""

import json
import socket
import ssl
import threading
import time
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest

from nodebake.agent.etcd.client import Credentials
from nodebake.agent.etcd.member import peers
from nodebake.agent.etcd.member.state import (
    Answer,
    ListedMember,
    MemberRecord,
    MemberState,
    Origin,
    Quorum,
    parse_state,
)
from nodebake.protocol.machine.daemons import ETCD_STATE_PORT
from tests.support import samples
from tests.support.etcd.members import credentials
from tests.support.machines.layout import Layout, on_loopback

INVALID = "sends an invalid response"
URL = "https://10.0.0.1:2380"
RECORD = MemberRecord("1", Origin("ab", {URL: "1"}, replaces={"cd": 7}), members=(URL,))
STATE = MemberState("a", {"a": URL}, 1, RECORD, quorum=Quorum("ab", (ListedMember(7, "a", URL),)), ending={"cd": True})
ANSWER = json.dumps(asdict(STATE)).encode()


@pytest.fixture(scope="module")
def planes(tmp_path_factory: pytest.TempPathFactory) -> list[Layout]:
    """Return two control planes of one cluster, and one of another cluster with the same names."""
    cluster = on_loopback(samples.ha())
    here, elsewhere = (tmp_path_factory.mktemp(name) for name in ("here", "elsewhere"))
    first, second, _ = cluster.control_planes
    folders = ((here / "1", first), (here / "2", second), (elsewhere / "2", second))
    return [Layout(folder, cluster, node) for folder, node in folders]


def serve(machine: Layout, answer: bytes, *, name: str = "peer", endless: bool = False) -> None:
    """Accept one connection, and send these bytes once, or without end."""
    listening = socket.create_server((str(machine.node.address), ETCD_STATE_PORT))
    context = credentials(machine, name).context(ssl.PROTOCOL_TLS_SERVER)

    def run() -> None:
        with listening:
            plain, _ = listening.accept()
        with suppress(OSError), context.wrap_socket(plain, server_side=True) as connection:
            connection.recv(1000)
            connection.sendall(answer)
            while endless:
                connection.sendall(answer)
                time.sleep(0.01)

    threading.Thread(target=run, daemon=True).start()


def ask(machine: Layout, caller: Credentials) -> Answer:
    [answer] = peers.ask([f"https://{machine.node.address}:2380"], peers.STATE, parse_state, caller).values()
    return answer


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        pytest.param(ANSWER, STATE, id="valid"),
        pytest.param(b'{"later": 1, ' + ANSWER[1:], STATE, id="from a newer agent"),
        pytest.param(b"", INVALID, id="empty"),
        pytest.param(b"\xff" * 10, INVALID, id="binary"),
        pytest.param(b"[]", INVALID, id="list"),
        pytest.param(b"[" * 50000, INVALID, id="nested"),
        pytest.param(b'{"quorum": null, "record": 7}', INVALID, id="wrong type"),
        pytest.param(ANSWER.replace(b'"name"', b'"other"'), INVALID, id="missing field"),
        pytest.param(b" " * 300_000 + ANSWER, INVALID, id="too large"),
    ],
)
def test_answers_of_members_are_parsed_or_rejected(planes: list[Layout], answer: bytes, expected: Answer) -> None:
    serve(planes[1], answer)
    assert ask(planes[1], credentials(planes[0])) == expected


def test_an_endless_answer_is_cut_off(planes: list[Layout], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(peers._ANSWER_S, peers.STATE, 60)
    monkeypatch.setattr(peers, "time", Mock(monotonic=Mock(side_effect=[0, 30, 61])))
    serve(planes[1], b" ", endless=True)
    assert ask(planes[1], credentials(planes[0])) == INVALID


def test_answers_of_other_clusters_are_rejected(planes: list[Layout]) -> None:
    serve(planes[2], ANSWER)
    assert ask(planes[2], credentials(planes[0])) == "has no certificate from this cluster"
    serve(planes[1], ANSWER, name="server")
    assert ask(planes[1], credentials(planes[0])) == "has no etcd member certificate"


def test_only_members_of_this_cluster_get_an_answer(planes: list[Layout]) -> None:
    address = (str(planes[1].node.address), ETCD_STATE_PORT)
    callers: list[str] = []
    listener = peers.Listener(address, credentials(planes[1]), {peers.STATE: lambda: STATE}, callers.append)
    with listener, ExitStack() as stack:
        stack.callback(listener.shutdown)
        for _ in range(20):
            stack.enter_context(socket.create_connection(address))
        assert ask(planes[1], credentials(planes[0])) == STATE
        for stranger in (credentials(planes[2]), credentials(planes[0], "client")):
            trusting = replace(stranger, authority=credentials(planes[1]).authority)
            assert isinstance(ask(planes[1], trusting), str)
    assert callers == [f"https://{planes[0].node.address}:2380"]
