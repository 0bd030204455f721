"""Test the maintenance of etcd's database with real members: a full database is reported, and accepts writes again."""

import base64
import itertools
import logging
import secrets as random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from nodebake.agent.etcd import client as etcd
from nodebake.agent.etcd import maintenance
from nodebake.agent.etcd.client import REPAIR_ETCD, Database, Etcd, EtcdError
from nodebake.agent.etcd.maintenance import maintain, repair
from tests.support import samples
from tests.support.etcd.members import credentials
from tests.support.machines.layout import Layout, on_loopback

QUOTA = 24 << 20
FLAGS = (f"--quota-backend-bytes={QUOTA}", "--election-timeout=5000")  # a busy computer must not cause an election
KEY = base64.b64encode(b"/large/").decode()
AFTER = base64.b64encode(b"/large0").decode()  # the end of the key range /large/*


numbers = itertools.count()


class Recorder(Etcd):
    """An etcd client that records the calls that change a member, and the member's URL."""

    def __init__(self, machine: Layout, url: str) -> None:
        super().__init__(credentials(machine, "client"), url)
        self.changes: list[tuple[str, str]] = []

    def call(self, path: str, body: dict[str, Any], *, url: str = "", seconds: float = 5) -> dict[str, Any]:
        if path in ("maintenance/defragment", "maintenance/transfer-leadership"):
            self.changes.append((path.removeprefix("maintenance/"), url))
        return super().call(path, body, url=url, seconds=seconds)


@contextmanager
def members(folder: Path, binaries: Path, count: int) -> Iterator[list[Recorder]]:
    """Run a cluster with the command lines of the units. Each member listens only on its node's address."""
    cluster = on_loopback(samples.ha() if count > 1 else samples.single())
    clients = []
    with ExitStack() as stack:
        running = []
        for node in cluster.control_planes:
            machine = Layout(folder / node.name, cluster, node, binaries)
            url = f"https://{node.address}:2379"
            unit = machine.path("/etc/systemd/system/etcd.service")  # all members share one localhost here
            text = unit.read_text().replace(f",https://{machine.localhost}:2379", "")
            unit.write_text(text.replace(machine.localhost, str(node.address)))
            running.append(stack.enter_context(machine.running("etcd.service", *FLAGS)))
            stack.enter_context(machine.running("nodebake-heal.service"))  # the members agree through it
            clients.append(Recorder(machine, url))
        for member in running:
            member.until("ready to serve client requests")
        yield clients


def put(client: Etcd, number: int) -> None:
    key = base64.b64encode(f"/large/{number}".encode()).decode()
    client.call("kv/put", {"key": key, "value": base64.b64encode(random.token_bytes(1 << 20)).decode()}, seconds=60)


def fill(client: Etcd, keys: Iterator[int] = numbers) -> None:
    """Write until etcd refuses. By default, each value has a new key."""
    with pytest.raises(EtcdError, match="database space exceeded"):
        for _ in range(100):
            put(client, next(keys))


@pytest.fixture(autouse=True)
def _short_wait_and_all_messages(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(maintenance, "_CATCH_UP_S", 0.1)
    caplog.set_level(logging.INFO, maintenance.__name__)


def test_a_full_database_accepts_writes_after_repair(
    binaries: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with members(tmp_path, binaries, 1) as [client]:
        address = client._url.removesuffix(":2379").removeprefix("https://")
        metrics = f"http://{address}:2381/metrics"
        maintain(client)
        database = etcd.database(metrics)
        assert database is not None and (database.quota, database.is_nearly_full, caplog.messages) == (QUOTA, False, [])

        fill(client, itertools.repeat(0))
        repair(client)
        assert "etcd accepts writes again" in caplog.messages, "old revisions and free pages were in the way"
        with pytest.raises(EtcdError, match=r"is still full\. Deleting still works"):
            for _ in range(QUOTA >> 20):  # each round adds at least one value
                fill(client)
                repair(client)
        client.call("kv/deleterange", {"key": KEY, "range_end": AFTER})
        with pytest.raises(EtcdError, match="database space exceeded"):
            put(client, 0)
        caplog.clear()

        repair(client)
        assert "etcd accepts writes again" in caplog.messages
        put(client, 0)
        database = etcd.database(metrics)
        assert database is not None and database.size < QUOTA / 4


def test_compaction_ends_when_etcd_reports_the_free_pages(binaries: Path, tmp_path: Path) -> None:
    """Otherwise a full database looks as if defragmentation would not help."""
    with members(tmp_path, binaries, 1) as [client]:
        fill(client)
        client.call("kv/deleterange", {"key": KEY, "range_end": AFTER})
        maintenance._compact(client, wait_s=1)
        [member] = client.members()
        assert member.database is not None and member.database.in_use < QUOTA / 10


def test_members_are_defragmented_one_after_the_other(
    binaries: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the leader's machine does this, and the leader is the last one."""
    # Members commit in different batches. With this small quota, one file can be full while another is below 70%.
    monkeypatch.setattr(etcd, "_NEARLY_FULL", 0.1)
    with members(tmp_path, binaries, 3) as clients:
        fill(clients[0])
        clients[0].call("kv/deleterange", {"key": KEY, "range_end": AFTER})
        [leader] = [member.url for member in clients[0].members() if member.leads]
        for client in clients:
            if client._url != leader:
                maintain(client)
                assert client.changes == []
        assert len(caplog.messages) == 2 and "full" in caplog.messages[0] and REPAIR_ETCD in caplog.messages[0]

        [active] = [client for client in clients if client._url == leader]
        maintain(active)
        changes = [(change, url == leader) for change, url in active.changes]
        assert changes == [*[("defragment", False)] * 2, ("transfer-leadership", True), ("defragment", True)]
        assert len({url for _, url in active.changes}) == 3
        put(clients[0], 0)


def test_no_member_is_defragmented_while_another_is_off(binaries: Path, tmp_path: Path) -> None:
    with members(tmp_path, binaries, 3) as clients:
        away = next(member for member in clients[0].members() if not member.leads)
        running_client = next(client for client in clients if client._url != away.url)
        reach: Callable[..., dict[str, Any]] = Etcd.call

        def call(self: Etcd, path: str, body: dict[str, Any], *, url: str = "", seconds: float = 5) -> dict[str, Any]:
            if url == away.url:
                raise EtcdError("does not answer")
            return reach(self, path, body, url=url, seconds=seconds)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Etcd, "call", call)
            with pytest.raises(EtcdError, match=f"{away.name} does not answer. Start etcd there, or remove"):
                repair(running_client)
        assert not [change for change, _ in running_client.changes if change == "defragment"]


@pytest.mark.parametrize(("size", "is_nearly_full"), [(5_600, False), (5_800, True)])
def test_a_database_above_70_percent_causes_a_warning(size: int, is_nearly_full: bool) -> None:
    database = Database(size << 20, size << 20, 8 << 30)
    assert database.is_nearly_full == is_nearly_full
    assert etcd.warning(database).startswith(f"etcd's database is {database.size / 1e9:.1f} GB of 8.6 GB (")
