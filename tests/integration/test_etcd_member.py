"""Test when an empty etcd member starts a cluster, when it joins one, and when it waits."""

from __future__ import annotations

import random
import socket
import ssl
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace

import pytest

from recipes.agent.etcd.member import peers
from recipes.agent.etcd.member.decide import (
    Agree,
    Agreement,
    Answer,
    Empty,
    ListedMember,
    Running,
    Start,
    Wait,
    _token,
    decide,
    member_id,
)
from tests.support import samples
from tests.support.layout import Layout, on_loopback
from tests.support.members import credentials

SILENT = "does not answer"
INVALID = "sends an invalid answer"


@dataclass
class Machine:
    """A simulated machine.

    token: of the cluster whose data is on the disk
    seen: answers that its member has received so far
    """

    empty: Empty
    on: bool = False
    token: str | None = None
    seen: dict[str, Answer] = field(default_factory=dict)


class World:
    """A simulation of machines whose members ask each other, while machines are switched off or lose their disks."""

    def __init__(self, size: int, seed: int, *, disks_fail: bool = True) -> None:
        self.random = random.Random(seed)  # noqa: S311
        self.disks_fail = disks_fail
        self.urls = {f"control-{number}": f"https://10.0.0.{number}:2380" for number in range(1, size + 1)}
        self.machines = {name: Machine(self.new_disk()) for name in self.urls}
        self.started: dict[str, set[str]] = {}  # token -> the members that have published their URLs
        self.begun: list[str] = []  # tokens of clusters that had a majority

    def new_disk(self) -> Empty:
        return Empty(f"{self.random.getrandbits(64):x}")

    def answer(self, name: str) -> Answer:
        machine = self.machines[name]
        if not machine.on:
            return SILENT
        if machine.token is None:
            return machine.empty
        token = machine.token
        members = (
            ListedMember(member_id(url, token), other, url, other in self.started[token])
            for other, url in self.urls.items()
        )
        return Running(token, tuple(members))

    def step(self) -> None:
        name = self.random.choice(list(self.urls))
        machine = self.machines[name]
        event = self.random.random()
        if event < 0.03:
            machine.on = not machine.on
            machine.seen = {}
        elif event < 0.05 and not machine.on:
            if self.disks_fail:
                machine.empty = self.new_disk()
                machine.token = None
        elif machine.on and machine.token is None:
            self.look(name, machine)
        self.elect()

    def look(self, name: str, machine: Machine) -> None:
        """Ask one more member. Its answer may be outdated when the last member answers."""
        others = [other for other in self.urls if other != name and other not in machine.seen]
        if others:
            machine.seen[others[0]] = self.answer(others[0])
            return
        confirmed = [
            other for other, answer in machine.seen.items() if answer == SILENT and not self.machines[other].token
        ]
        confirmations = confirmed if self.random.random() < 0.5 else ()
        step = decide(name, self.urls, machine.empty, machine.seen, confirmations)
        machine.seen = {}
        if isinstance(step, Agree):
            machine.empty = replace(machine.empty, agreement=step.agreement)
        elif isinstance(step, Start) and step.state == "new":
            machine.token = step.token
            assert name not in self.started.setdefault(step.token, set()), "a member that lost its data begins again"
        elif isinstance(step, Start):  # etcd refuses to join a cluster that never had a majority
            running = {other.token for other in self.machines.values() if other.on and other.token in self.begun}
            machine.token = running.pop() if len(running) == 1 else None

    def switch_all_on(self) -> None:
        """Let each member ask all others about 20 times."""
        for machine in self.machines.values():
            machine.on = True
            machine.seen = {}
        for _ in range(20 * len(self.urls) ** 2):
            name = self.random.choice(list(self.urls))
            if self.machines[name].token is None:
                self.look(name, self.machines[name])
            self.elect()

    def can_begin(self) -> bool:
        """Return whether no machine has etcd data, or a majority has data of one cluster or the agreement for it."""
        tokens = [
            machine.token or (machine.empty.agreement and _token(machine.empty.agreement))
            for machine in self.machines.values()
        ]
        started = {machine.token for machine in self.machines.values()} - {None}
        return not started or any(2 * tokens.count(token) > len(tokens) for token in started)

    def is_served(self) -> bool:
        tokens = [machine.token for machine in self.machines.values()]
        return any(2 * tokens.count(token) > len(tokens) for token in self.begun)

    def elect(self) -> None:
        """Let a majority elect a leader, and its members publish their URLs."""
        for token, started in self.started.items():
            members = {name for name, machine in self.machines.items() if machine.on and machine.token == token}
            if 2 * len(members) > len(self.urls):
                started |= members
                if token not in self.begun:
                    others = {machine.token for machine in self.machines.values()} & set(self.begun)
                    assert not others, "a second cluster, while a machine has the data of the first"
                    self.begun.append(token)


@pytest.mark.parametrize("size", [1, 3, 5, 7])
def test_no_order_of_events_starts_a_second_cluster(size: int) -> None:
    begun = 0
    for seed in range(200):
        world = World(size, seed)
        for _ in range(200 * size):
            world.step()
        begun += len(world.begun)
    assert begun > 50, "the machines began hardly any cluster"


@pytest.mark.parametrize("size", [1, 3, 5, 7])
@pytest.mark.parametrize("disks_fail", [True, False])
def test_a_cluster_starts_when_all_machines_are_on(size: int, disks_fail: bool) -> None:
    """Earlier agreements and an operator's confirmations on several members do not prevent the start."""
    for seed in range(200):
        world = World(size, seed, disks_fail=disks_fail)
        for _ in range(world.random.randrange(100 * size)):
            world.step()
        assert disks_fail or world.can_begin(), f"a member started etcd, and the others never will ({seed=})"
        if world.can_begin():
            world.switch_all_on()
            assert world.is_served(), f"no cluster begins ({seed=})"


URLS = {f"c{number}": f"https://10.0.0.{number}:2380" for number in (1, 2, 3)}
FULL = Agreement({url: name for name, url in URLS.items()}, 1)
WITHOUT_C1, WITHOUT_C2, WITHOUT_C3 = (Agreement({**FULL.numbers, url: ""}, 1) for url in URLS.values())


@pytest.mark.parametrize(
    ("state", "others", "step"),
    [
        (Empty("c1"), (Empty("c2"), Empty("c3")), Agree(FULL)),
        (Empty("c1"), (Empty("c2", WITHOUT_C3), SILENT), Agree(WITHOUT_C3)),
        # Only this member has seen a kubelet of the cluster.
        (Empty("c1", objection="seen"), (Empty("c2", FULL), Empty("c3", FULL)), None),
        # The agreement was made without this machine's disk, or with another disk.
        (Empty("new"), (Empty("c2", FULL), SILENT), None),
        (Empty("c1", FULL), (Empty("new"), SILENT), None),
        # It has promised one agreement, and is offered another one.
        (Empty("c1", WITHOUT_C3), (Empty("c2", FULL), Empty("c3", FULL)), None),
        (Empty("c1", FULL), (SILENT, SILENT), None),
        (Empty("c1", FULL), (Empty("c2", FULL), Empty("c3")), None),  # in a second, c3 has it too
        # Three confirmations at once: no majority can store one of these agreements, so there is a next one.
        (Empty("c1", WITHOUT_C2), (Empty("c2", WITHOUT_C3), Empty("c3", WITHOUT_C1)), Agree(replace(FULL, attempt=2))),
        (Empty("c1", WITHOUT_C2), (Empty("c2", WITHOUT_C3), SILENT), None),  # c3 may have the first one
        (Empty("c1", WITHOUT_C2), (Empty("c2", replace(FULL, attempt=2)), SILENT), Agree(replace(FULL, attempt=2))),
    ],
)
def test_an_agreement_is_only_valid_for_its_disks(
    state: Empty, others: tuple[Answer, Answer], step: Agree | None
) -> None:
    decision = decide("c1", URLS, state, dict(zip(("c2", "c3"), others, strict=True)))
    assert decision == step if step else isinstance(decision, Wait)


def test_a_majority_with_an_agreement_starts_a_cluster() -> None:
    """Each agreement gives the cluster another ID, so that etcd never confuses it with an older cluster."""
    tokens = set()
    for agreement in (FULL, WITHOUT_C3):
        started = decide("c1", URLS, Empty("c1", agreement), {"c2": Empty("c2", agreement), "c3": SILENT})
        assert isinstance(started, Start) and started.state == "new"
        tokens.add(started.token)
    assert len(tokens) == 2


def test_members_of_different_clusters_are_reported() -> None:
    answers = {name: Running(name, (ListedMember(1, "c1", URLS["c1"], False),)) for name in ("c2", "c3")}
    decision = decide("c1", URLS, Empty("c1"), answers)
    assert isinstance(decision, Wait) and decision.reason.startswith("c2 and c3 run different etcd clusters")


# ---- questions and answers


@pytest.fixture(scope="module")
def planes(tmp_path_factory: pytest.TempPathFactory) -> list[Layout]:
    """Return two control planes of one cluster, and one of another cluster with the same names."""
    cluster = on_loopback(samples.ha())
    here, elsewhere = (tmp_path_factory.mktemp(name) for name in ("here", "elsewhere"))
    first, second, _ = cluster.control_planes
    folders = ((here / "1", first), (here / "2", second), (elsewhere / "2", second))
    return [Layout(folder, cluster, node) for folder, node in folders]


class Server:
    """A TLS server that sends these bytes once, or without end."""

    def __init__(self, machine: Layout, answer: bytes, *, name: str = "peer", endless: bool = False) -> None:
        self._listening = socket.create_server((str(machine.node.address), 0))
        self._context = credentials(machine, name).context(ssl.PROTOCOL_TLS_SERVER)
        self._answer = answer
        self._endless = endless
        self.url = f"https://{machine.node.address}:{self._listening.getsockname()[1]}"
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with suppress(OSError), self._listening:
            plain, _ = self._listening.accept()
            with self._context.wrap_socket(plain, server_side=True) as connection:
                connection.recv(1000)
                connection.sendall(self._answer)
                while self._endless:
                    connection.sendall(self._answer)
                    time.sleep(0.01)


HEAD = b"HTTP/1.0 200 OK\r\nX-Etcd-Cluster-Id: ab\r\n\r\n"
MEMBER = b'{"id": 7, "peerURLs": ["https://10.0.0.1:2380"], "name": "a", "clientURLs": ["https://10.0.0.1:2379"]}'


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (HEAD + b"[" + MEMBER + b"]", Running("ab", (ListedMember(7, "a", "https://10.0.0.1:2380", True),))),
        (HEAD + b'{"number": "1", "agreement": null}', Empty("1")),
        (b"", INVALID),
        (b"\xff" * 10, INVALID),
        (HEAD + b"[]", INVALID),
        (HEAD + b"[7]", INVALID),
        (HEAD + b"[" * 50000, INVALID),
        (HEAD + b'[{"id": 7, "peerURLs": []}]', INVALID),
        (b"HTTP/1.0 200 OK\r\n\r\n[" + MEMBER + b"]", INVALID),
        (HEAD + b'{"number": "", "agreement": null}', INVALID),
        (HEAD + b'{"number": "1", "agreement": [7]}', INVALID),
        (HEAD + b'{"number": "1", "agreement": {"numbers": {"https://10.0.0.1:2380": 7}, "attempt": 1}}', INVALID),
        (HEAD + b'{"number": "1", "agreement": {"numbers": {}, "attempt": "1"}}', INVALID),
        (HEAD + b'{"number": "1", "agreement": {"numbers": {}}}', INVALID),
        (HEAD + b" " * 70000 + b'{"number": "1", "agreement": null}', INVALID),
    ],
)
def test_answers_of_members_are_parsed_or_rejected(planes: list[Layout], answer: bytes, expected: Answer) -> None:
    assert peers.query({"a": Server(planes[1], answer).url}, credentials(planes[0])) == {"a": expected}


@pytest.mark.parametrize("answer", [b" ", b" " * 4096])
def test_an_endless_answer_is_cut_off(planes: list[Layout], monkeypatch: pytest.MonkeyPatch, answer: bytes) -> None:
    monkeypatch.setattr(peers, "_TIMEOUT_S", 2)
    server = Server(planes[1], answer, endless=True)
    assert peers.query({"a": server.url}, credentials(planes[0])) == {"a": INVALID}


def test_answers_of_other_clusters_are_rejected(planes: list[Layout]) -> None:
    answer = HEAD + b'{"number": "1", "agreement": null}'
    urls = {"other cluster": Server(planes[2], answer).url, "other use": Server(planes[1], answer, name="server").url}
    assert peers.query(urls, credentials(planes[0])) == {
        "other cluster": "has no certificate of this cluster",
        "other use": "has no certificate of an etcd member",
    }


def test_only_members_of_this_cluster_get_an_answer(planes: list[Layout]) -> None:
    state = Empty("1", Agreement({"https://10.0.0.1:2380": "1"}, 1))
    url = f"https://{planes[1].node.address}:2380"
    listener = peers.Listener(url, credentials(planes[1]), state)
    try:
        idle = [socket.create_connection(listener.server_address) for _ in range(20)]  # type: ignore[arg-type]
        assert peers.query({"a": url}, credentials(planes[0])) == {"a": state}
        for stranger in (credentials(planes[2]), credentials(planes[0], "client")):
            trusting = replace(stranger, authority=credentials(planes[1]).authority)
            assert isinstance(peers.query({"a": url}, trusting)["a"], str)
        for connection in idle:
            connection.close()
    finally:
        listener.shutdown()
        listener.server_close()
