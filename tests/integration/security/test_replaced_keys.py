"""Test with the real age how a control plane uses a new backup key and a new workers' key."""

import shutil
import tarfile
from dataclasses import replace
from datetime import UTC, datetime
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
from nodebake.agent.update.bundle import decrypt_node_files, unpack_node_files
from nodebake.agent.update.machine import prepare
from nodebake.agent.update.machine.activation import Activation
from nodebake.agent.update.machine.convergence import Bundles, LocalState, Software, Step
from nodebake.builder.artifacts import node
from nodebake.builder.artifacts.payload import NOT_BUILT, BuiltPayload
from nodebake.builder.artifacts.update import Update
from nodebake.builder.credentials import rotation, store
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.artifacts import archive
from nodebake.protocol.artifacts.payload import Payload
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rotation import BACKUP, KINDS, WORKER_FILES
from nodebake.protocol.updates.update_round import MachineEntry
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.updates.follower import MANIFEST

pytestmark = pytest.mark.needs("age")

FIRST, OLD, NEW = (pyrage.x25519.Identity.generate() for _ in range(3))
CLUSTER = samples.ha()
NOW = datetime.now(UTC)
AGE_KEYS = (paths.UPDATE_KEY, paths.WORKERS_KEY, paths.ETCD_BACKUP_KEY, paths.RETIRED_BACKUP_KEYS)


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
        content = Mock(path=Mock(return_value=tmp_path / "blob"))
        with monkeypatch.context() as patch:
            patch.setattr(paths, "PREPARED_WORKERS_KEY", system.path(paths.PREPARED_WORKERS_KEY))
            return read_node_files(content, Mock(), MachineEntry("worker", size=size), system.path(paths.WORKERS_KEY))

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
        assert backups.has_current_key(tmp_path / name) == (name == "newer")

    Path(paths.ETCD_BACKUP_KEY).write_text(f"{OLD}\n")  # a machine from an old ISO
    for remove_retired_keys in (Mock(), Path(paths.RETIRED_BACKUP_KEYS).unlink):
        remove_retired_keys()
        with pytest.raises(EtcdError, match="newer backup key"), backups.opened(tmp_path / "newer"):
            pass


class Round:
    """One round of a bundle, with the real node files of control-1 and worker-1."""

    def __init__(self, secrets: store.Secrets, folder: Path) -> None:
        update = Update(CLUSTER, secrets, Lineage(Generation(secrets.keys.number + 1)), {})
        self.packed = {}
        for machine in map(CLUSTER.node, ("control-1", "worker-1")):
            own = artifacts.all_node_files(CLUSTER, machine, secrets, NOT_BUILT, image=node.any_images())
            packed = node.pack(own, mtime=0)
            self.packed[machine.name] = packed.data
            update.add(machine, packed, BuiltPayload.of([Blob.of("layers/debian-0.img", b"layer")], "agent"))
        update.write(folder / "update.tar")
        with (folder / "update.tar").open("rb") as file:
            manifest = update_round.parse(archive.read_manifest(file))
        self.manifest = replace(manifest, payloads=dict.fromkeys(manifest.payloads, Payload([], "")))
        self.encrypted = folder / manifest.node_files.digest
        with tarfile.open(folder / "update.tar") as bundle:
            [content] = [bundle.extractfile(member) for member in bundle if member.name.endswith(".age")]
            assert content
            self.encrypted.write_bytes(content.read())
        self.digest = manifest.machines["control-1"].node_files
        self.files = unpack_node_files(self.packed["control-1"])


class ControlPlane:
    """control-1 with the keys of a round."""

    def __init__(self, installed: Round, root: Path) -> None:
        self.system = System(root)
        self.local = LocalState("control-1", "control-plane", Software(installed.digest, 1, {}), "", Activation())
        for path in installed.files.keys() & AGE_KEYS:
            files.write_atomic(self.system.path(path), installed.files[path])
        for path in (paths.CONTENT_STORE, paths.UPDATE_RUNTIME):
            self.system.path(path).mkdir(parents=True)

    def prepare(self, software: Round, credentials: Round) -> dict[str, bytes | None]:
        """Decrypt and stage a step, and return the age keys that its activation installs."""

        def download(manifest: update_round.UpdateRound) -> bytes:
            source = software if manifest is software.manifest else credentials
            return decrypt_node_files(self.system, source.encrypted.read_bytes(), manifest, "control-1")

        step = Step(Software(software.digest, 1, {}), credentials.digest)
        bundles = Bundles(credentials.manifest, software.manifest)
        staged = prepare.stage(self.system, self.local, step, bundles, download, [])
        return {path: staged.node_files.read(path) for path in AGE_KEYS}

    def serves_worker(self, source: Round) -> bool:
        content = Mock(path=Mock(return_value=source.encrypted))
        entry = source.manifest.machines["worker-1"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(paths, "PREPARED_WORKERS_KEY", self.system.path(paths.PREPARED_WORKERS_KEY))
            served = read_node_files(content, source.manifest, entry, self.system.path(paths.WORKERS_KEY))
        return served == source.packed["worker-1"]


@pytest.fixture(scope="module")
def history(module_path: Path) -> list[Round]:
    """The first generation, the last round of one rotation, and the three rounds of a second rotation."""
    first = store.open(module_path / "store", CLUSTER, now=NOW)
    second = store.rekey(module_path / "store", CLUSTER, (), now=NOW, kinds=[BACKUP, WORKER_FILES])
    third = store.rekey(module_path / "store", CLUSTER, (), now=NOW, kinds=KINDS)
    return [Round(secrets, module_path) for secrets in (first, second, *rotation.rounds(third)[-3:])]


@pytest.mark.slow
@pytest.mark.parametrize("has_activated", [False, True])
@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_rollback_in_any_round_keeps_the_new_keys_and_serves_workers_both_bundles(
    history: list[Round], number: int, has_activated: bool, tmp_path: Path
) -> None:
    before = history[1]
    withdrawn = history[1 + number]
    plane = ControlPlane(withdrawn if has_activated else history[number], tmp_path)

    keys = plane.prepare(software=before, credentials=withdrawn)

    assert keys == {path: history[-1].files[path] for path in AGE_KEYS}
    assert plane.serves_worker(before) and plane.serves_worker(withdrawn)


@pytest.mark.slow
def test_machines_that_have_missed_two_rotations_need_only_the_last_round(history: list[Round], tmp_path: Path) -> None:
    """The control plane was off, or is installed from its first ISO. A bundle with since= may lack earlier rounds."""
    plane = ControlPlane(history[0], tmp_path)

    keys = plane.prepare(software=history[-1], credentials=history[-1])

    assert keys[paths.RETIRED_BACKUP_KEYS] == b"".join(history[i].files[paths.ETCD_BACKUP_KEY] for i in (1, 0))
    assert all(map(plane.serves_worker, history))
