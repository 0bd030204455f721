"""Only one process of all control planes writes the index at the backup target."""

import json
import threading
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodebake.agent.backup_store import index, lease, session, target_status
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.support.kubernetes.memory_api import MemoryApi


class Site:
    """Two control planes with one API server. `writers` has the machine of each upload of the index."""

    def __init__(self, folder, monkeypatch):
        self.api = MemoryApi()
        self.api.objects["/api/v1/namespaces/kube-system"] = {"metadata": {"uid": "1"}}
        self.writers = []
        self.first = self._machine(folder, "control-1")
        self.second = self._machine(folder, "control-2")
        monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda *_: nullcontext(self.api))
        monkeypatch.setattr(session.backup_target, "attached", self._attached)
        monkeypatch.setattr(session.target_owner, "require_own", Mock())
        monkeypatch.setattr(session, "_publish", Mock())
        monkeypatch.setattr(index.sealed, "seal", lambda *_: b"")
        for name in ("_RENEWAL_S", "_POLL_S"):
            monkeypatch.setattr(lease, name, 0.01)

    def _machine(self, folder, name):
        system = System(folder / name)
        write_atomic(system.path(paths.NODE_JSON), json.dumps({"node": name, "role": "control-plane"}))
        write_atomic(system.path(paths.ETCD_BACKUP_KEY), "key")
        return system

    def _attached(self, system):
        return nullcontext(Mock(system=system, find=lambda *_: [], upload=lambda *_: self.writers.append(system)))


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


def write(opened):
    opened.contents.change(lambda stored: replace(stored, run=stored.run + 1))


def test_a_scheduled_run_does_not_write_beside_another_control_plane(site):
    with (
        session.writing(site.first),
        pytest.raises(lease.TakenError, match="control-1 is still working"),
        session.writing(site.second, is_scheduled=True),
    ):
        pass
    assert site.second not in site.writers


def test_a_command_writes_only_after_the_scheduled_run_has_given_way(site):
    def command():
        with session.writing(site.second) as opened:
            write(opened)

    waiting = threading.Thread(target=command)
    with session.writing(site.first, is_scheduled=True) as opened:
        waiting.start()
        assert opened.should_end.wait(10)
        write(opened)
        assert site.second not in site.writers
    waiting.join()
    assert site.writers[-1] == site.second


@pytest.mark.parametrize("successor", ["first", "second"])
def test_a_process_that_was_cut_off_does_not_write_after_its_successor(site, monkeypatch, successor):
    monkeypatch.setattr(lease, "_RENEWAL_S", 60)
    monkeypatch.setattr(lease, "_TAKEOVER_S", 0.1)
    with session.writing(site.first) as cut_off, session.writing(getattr(site, successor)) as opened:
        write(opened)
        count = len(site.writers)
        with pytest.raises(lease.TakenError, match="has taken over"):
            write(cut_off)
        assert len(site.writers) == count


def test_of_two_control_planes_that_find_the_lease_free_only_one_gets_it(site):
    with session.writing(site.first):
        pass
    stored = site.api.call("GET", target_status.PATH)
    leases = [lease.Lease(system, is_scheduled=False) for system in (site.first, site.second)]
    assert [rival._try_to_acquire(site.api, stored) for rival in leases] == [True, False]


def test_a_reader_cannot_write_the_index(site):
    with site._attached(site.first) as target, pytest.raises(AgentError, match="cannot change the backup target"):
        index.Contents(target).change(lambda stored: stored)
    assert not site.writers
