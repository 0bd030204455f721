"""Test which downloads a machine keeps after a dry run or an abort, and for how long."""

import os
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.content.client import ContentError
from nodebake.agent.host import images
from nodebake.agent.install import entry
from nodebake.agent.install.store import blobs
from nodebake.agent.update.machine import os_trial, prepare
from nodebake.agent.update.machine.activation import Activation
from nodebake.agent.update.machine.convergence import Bundles, LocalState, Software, Step
from nodebake.builder.artifacts import node
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import Payload
from tests.support.machines.machine import Machine
from tests.support.updates.follower import MANIFEST, TARGET

NODE_FILES = node.pack([File(paths.NODE_JSON, data=b"{}")], mtime=0)


class Worker:
    """An installed machine. Each part of an update has its own name as its content."""

    def __init__(self, machine: Machine) -> None:
        self.system = machine.system
        self.disk = Mock(total=100 << 30, free=50 << 30)
        self.fetched: list[str] = []
        self.failing = ""

    def fetch(self, file: Path, part: Part, *_: object, **__: object) -> None:
        if not file.exists():
            self.fetched.append(part.name)
            file.write_text(part.name)
        if part.name == self.failing:
            raise ContentError("the connection was closed")

    def prepare(self, release: str) -> None:
        names = ("layers/shared", f"images/{release}", f"os/{release}")
        *parts, image = (Blob.of(name, name.encode()).part for name in names)
        machines = {"worker-1": TARGET._replace(node_files=NODE_FILES.sha256, packed=len(NODE_FILES.data))}
        update = replace(MANIFEST, machines=machines, payloads={TARGET.payload: Payload(parts, "")})
        local = LocalState("worker-1", "worker", Software("old", 6, {}), "old", Activation())
        slot = Mock(image=Mock(parts=[image]))
        step = Step(Software(NODE_FILES.sha256, 7, {}), NODE_FILES.sha256, "new", new_os=slot)
        self.fetched = []
        prepare.prepare(self.system, local, step, Bundles(update, update), "", [Mock(send=lambda *_: NODE_FILES.data)])

    def downloads(self) -> dict[str, Path]:
        files = [*self.system.path(paths.BLOBS).iterdir(), *self.system.path(paths.UPDATE_FOLDER).glob("*.os")]
        return {file.read_text(): file for file in files if not file.read_text().startswith("{")}


@pytest.fixture
def worker(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> Worker:
    machine.install(machine.artifact("a"))
    machine.path(paths.UPDATE_FOLDER).mkdir(exist_ok=True)
    worker = Worker(machine)
    for module, name in ((prepare, "check_step"), (prepare, "check_ancestry"), (entry, "check"), (images, "offer")):
        monkeypatch.setattr(module, name, Mock())
    monkeypatch.setattr(os_trial, "collect_local_files", lambda system, slot: slot.image.parts)
    monkeypatch.setattr(blobs, "fetch_to", worker.fetch)
    monkeypatch.setattr("shutil.disk_usage", lambda _: worker.disk)
    return worker


@pytest.mark.parametrize("damaged", [[], ["images/b"]])
def test_an_update_downloads_only_what_was_damaged_since_its_dry_run(worker: Worker, damaged: list[str]) -> None:
    worker.prepare("b")
    prepare.discard(worker.system)
    assert not worker.system.exists(paths.PREPARED_ARTIFACT), "it has credentials"
    for name in damaged:
        worker.downloads()[name].write_text("decayed")
    worker.prepare("b")
    assert worker.fetched == damaged


def test_an_aborted_download_resumes_and_needs_its_space_only_once(worker: Worker) -> None:
    worker.failing = "images/b"
    with pytest.raises(ContentError):
        worker.prepare("b")
    prepare.discard(worker.system)
    worker.failing = ""
    worker.disk.free = 1 << 30  # the reserve
    worker.prepare("b")
    assert worker.fetched == []


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_only_the_last_update_is_kept(worker: Worker, is_withdrawn: bool) -> None:
    worker.prepare("b")
    if is_withdrawn:
        prepare.discard(worker.system)
    worker.prepare("c")
    assert worker.fetched == ["os/c", "images/c"]
    assert worker.downloads().keys() == {"layers/shared", "images/c", "os/c"}


@pytest.mark.parametrize(("days", "free_gib", "count"), [(6, 21, 3), (8, 21, 0), (-8, 21, 0), (0, 19, 0)])
def test_downloads_go_after_a_week_or_before_pods_are_evicted(
    worker: Worker, days: int, free_gib: int, count: int
) -> None:
    worker.prepare("b")
    prepare.discard(worker.system)
    os.utime(worker.system.path(paths.KEPT_DOWNLOADS), (0, time.time() - days * 86400))
    worker.disk.free = free_gib << 30
    prepare.discard(worker.system)
    assert len(worker.downloads()) == count
