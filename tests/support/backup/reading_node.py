"""A node that reads its volumes in this process, and programs for its containers. Needs root."""

import os
import shutil
from contextlib import contextmanager

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.volume_service import consistent_read, containers
from nodebake.agent.volume_service.cloner import cloning
from nodebake.agent.volumes.directory import Directory
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.errors import AgentError
from tests.support.backup import local_volumes

IDLE = "import time; print(flush=True); time.sleep(600)"
# Writes a counter to one place after the other, also through mmap. At any moment, the places differ by at most one.
COUNTER = """
import itertools, mmap, os, time
def create(name):
    file = os.open(name, os.O_RDWR | os.O_CREAT)
    os.write(file, b"0".zfill(16) + os.urandom(4 << 20))
    return file
first, second, third = map(create, ("first", "second", "third"))
mapped = mmap.mmap(second, 16)
print(flush=True)
for number in itertools.count():
    text = b"%016d" % number
    os.pwrite(first, text, 0)
    mapped[:] = text
    os.pwrite(third, text, 0)
    time.sleep(0.001)
"""


class Node:
    """A machine with a disk, and a reader that keeps what it has seen."""

    def __init__(self, system, disk):
        self.system = system
        self.disk = disk
        self.views = []
        self.copies = []
        self.during_read = lambda view: None
        self.pod = {"metadata": {"namespace": "shop", "name": "db-0"}, "spec": {"containers": [{"name": "db"}]}}

    def volume(self, name="data", parent=None):
        (self.disk / name).mkdir(exist_ok=True)
        path = os.path.normpath(f"/disk/{name}")
        write_atomic(self.system.path(paths.DECLARED_VOLUMES), f"RequiresMountsFor={path}\n")
        facts = (parent.fingerprint, parent.kind == Kind.LIVE_FILES) if parent else ("", False)
        return consistent_read.Volume(f"pv-{name}", Directory(self.system, path), *facts, 0)

    def read(self, view):
        self.views.append(view)
        self.during_read(view)
        self.copies.append(self.system.path(f"copy-{len(self.copies)}"))
        shutil.copytree(view.path, self.copies[-1], symlinks=True, ignore=lambda *_: view.excluded)
        return str(self.copies[-1])

    def copy(self, name="data", parent=None, pause_s=20):
        [reading] = consistent_read.read_all(
            self.system, [self.volume(name, parent)], cloning.Pauses(pause_s), self.read
        )
        if isinstance(reading, AgentError):
            raise reading
        return reading

    def clones(self):
        return list(self.disk.rglob("clone"))


@contextmanager
def new_node(tmp_path, monkeypatch, kind):
    with local_volumes.disk(tmp_path / "disk", kind) as disk:
        node = Node(System(tmp_path), disk)
        (disk / "data").mkdir()
        monkeypatch.setattr(containers, "pods_of", lambda *_: [node.pod])
        monkeypatch.setattr(cloning, "_RECOVERY_S", 0)
        yield node
