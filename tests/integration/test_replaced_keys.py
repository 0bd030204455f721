"""Test with the real age how a control plane uses a new backup key and a new workers' key."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pyrage
import pytest

from nodebake.agent.content.relay import read_node_files
from nodebake.agent.content.store import RequestError
from nodebake.agent.etcd import backups
from nodebake.agent.etcd.client import EtcdError
from nodebake.agent.host import files
from nodebake.agent.host.system import System
from nodebake.agent.update.machine import prepare
from nodebake.agent.update.machine.activation import Activation
from nodebake.agent.update.machine.convergence import Bundles, LocalState, Software, Step
from nodebake.builder.artifacts import node
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.payload import Payload
from nodebake.protocol.update_round import MachineEntry
from tests.support.follower import MANIFEST

pytestmark = pytest.mark.needs("age")

FIRST, OLD, NEW = (pyrage.x25519.Identity.generate() for _ in range(3))


@pytest.fixture(autouse=True)
def _programs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "PROGRAMS", Path(shutil.which("age") or "").parent)
    monkeypatch.setattr(files, "sync", Mock())


def stage(system: System, workers_key: str) -> None:
    """Prepare an update on a control plane."""
    packed = node.pack([File(paths.WORKERS_KEY, data=workers_key.encode(), mode=0o600)], mtime=0)
    entry = MachineEntry("control-plane", "amd64", node_files=packed.sha256, packed=len(packed.data))
    update = replace(MANIFEST, machines={"control-1": entry}, payloads={entry.payload: Payload([], "")})
    local = LocalState("control-1", "control-plane", Software("old", 6, {}), "old", Activation())
    step = Step(Software(packed.sha256, 7, {}), packed.sha256)
    prepare.stage(system, local, step, Bundles(update, update), lambda _: packed.data, [])


def test_workers_get_their_files_once_a_control_plane_has_prepared_the_new_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = System(tmp_path)
    files.write_atomic(system.path(paths.WORKERS_KEY), f"{OLD}\n{FIRST}\n")
    system.path(paths.CONTENT_STORE).mkdir(parents=True)

    def serve(key: pyrage.x25519.Identity) -> bytes:
        size = (tmp_path / "blob").write_bytes(pyrage.encrypt(b"files", [key.to_public()]))
        store = Mock(path=Mock(return_value=tmp_path / "blob"))
        with monkeypatch.context() as patch:
            patch.setattr(paths, "PREPARED_WORKERS_KEY", system.path(paths.PREPARED_WORKERS_KEY))
            return read_node_files(store, Mock(), MachineEntry("worker", size=size), system.path(paths.WORKERS_KEY))

    assert serve(OLD) == serve(FIRST) == b"files"
    with pytest.raises(RequestError, match="has not prepared the update"):
        serve(NEW)

    stage(system, f"{NEW}\n{OLD}\n{FIRST}\n")

    assert serve(NEW) == b"files"
    assert system.path(paths.PREPARED_WORKERS_KEY).stat().st_mode & 0o777 == 0o600
    stage(system, f"{OLD}\n{FIRST}\n")  # the first step of a rollback keeps the machine's credentials
    assert serve(NEW) == b"files"


def test_a_backup_gets_only_the_current_key_and_retired_keys_still_open_older_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("ETCD_BACKUP_KEY", "RETIRED_BACKUP_KEYS", "ETCD_BACKUPS"):
        monkeypatch.setattr(paths, name, str(tmp_path / name))
    (tmp_path / "snapshot").write_bytes(b"data")
    Path(paths.ETCD_BACKUP_KEY).write_text(f"{FIRST}\n")
    backups._encrypt(tmp_path / "snapshot", tmp_path / "older")
    Path(paths.ETCD_BACKUP_KEY).write_text(f"{NEW}\n")
    Path(paths.RETIRED_BACKUP_KEYS).write_text(f"{OLD}\n{FIRST}\n")
    backups._encrypt(tmp_path / "snapshot", tmp_path / "newer")

    for name in ("newer", "older"):
        with backups.opened(tmp_path / name) as snapshot:
            assert snapshot.read_bytes() == b"data"
        assert ("has a retired key" in caplog.text) == (name == "older")

    Path(paths.ETCD_BACKUP_KEY).write_text(f"{OLD}\n")  # a machine from an old ISO
    for remove_retired_keys in (Mock(), Path(paths.RETIRED_BACKUP_KEYS).unlink):
        remove_retired_keys()
        with pytest.raises(EtcdError, match="newer backup key"), backups.opened(tmp_path / "newer"):
            pass
