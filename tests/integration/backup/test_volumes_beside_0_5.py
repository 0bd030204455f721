"""The calls of a rollback with data in the middle of the update from 0.5.0, with that release's code on one side."""

import subprocess
import sys
from pathlib import Path

import pytest

from nodebake.agent.backup import node_client
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.volumes import calls, set_aside
from nodebake.agent.volumes.directory import Directory, LocalVolume
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.support.backup import volume_nodes
from tests.support.compatibility.previous_release import RELEASES

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]

VOLUME = LocalVolume("pv", "worker-1", f"/srv/claims/pvc-{36 * 'a'}_shop_db", 1)
CLONE = "before-20270108T120000Z-1"
# The steps of 0.5.0's before_update.find(), downtime.py and restore.replace(). The second claim has lost its clone.
CONTROL_PLANE_OF_0_5 = """
import contextlib, io, pathlib, sys, tarfile, types
from nodebake.agent.host.system import System
from nodebake.agent.volumes import before_update, channel, clone_finder, delivery, downtime, entrance, node
from nodebake.agent.volumes.directory import LocalVolume
root, path, clone, *program = sys.argv[1:]
node.started = lambda api, name, words: contextlib.nullcontext([*program, *words])
node.this_machine = lambda: System(pathlib.Path(root))
entrance._address_for = lambda *_: ""
volume = LocalVolume("pv", "worker-1", path, 1)
def show():
    downtime._release(None, volume)
    print(pathlib.Path(root + path, "file").read_text())

request = clone_finder.Request([clone_finder.Question("shop/db", volume, clone, "")])
answers = before_update._ANSWERS.convert(channel.call([*program, "find-clones"], "worker-1", request, int))
downtime._hold(None, "shop/db", volume)
node.run(None, volume, "replace", f"--label={clone}", f"--earlier={answers['shop/db'].clone.name}", "--origin=")
assert node.run(None, volume, "inspect")["restored"] == clone
show()

archive = io.BytesIO()
with tarfile.open(fileobj=archive, mode="w") as tar:
    member = tarfile.TarInfo("file")
    member.size = 4
    tar.addfile(member, io.BytesIO(b"copy"))
delivery._archive_of = lambda *_: (chunk for chunk in [archive.getvalue()])
source = types.SimpleNamespace(directory="", entry=types.SimpleNamespace(claim="shop/db"))
downtime._hold(None, "shop/db", volume)
assert delivery.deliver(None, volume, source, "a1b2c3d4")["replaced"]
show()
"""


@pytest.fixture(scope="module")
def release(module_path: Path) -> Path:
    RELEASES["0.5.0"].extract(module_path / "0.5.0")
    return module_path / "0.5.0"


@pytest.fixture
def system(tmp_path_factory: pytest.TempPathFactory) -> System:
    """A node whose volume an update has cloned, and then migrated."""
    system = System(tmp_path_factory.mktemp("node"))
    write_atomic(system.path(VOLUME.path) / "file", "migrated")
    write_atomic(Directory(system, VOLUME.path).work / CLONE / "file", "cloned")
    set_aside.remember(system, VOLUME.path)
    system.path(paths.GATEWAYS).mkdir(parents=True)
    return system


def test_a_node_with_version_0_5_returns_its_clone(system, release, monkeypatch):
    volume_nodes.install(monkeypatch, system.root, {"restic": ""}, checkout=release)
    with node_client.connections(None, is_restore=True):
        question = calls.Question("shop/db", VOLUME, CLONE, "")
        clone = node_client.call(None, "worker-1", calls.FindClones([question]))["shop/db"].clone
        assert clone.name == CLONE
        node_client.call(None, "worker-1", calls.Hold(VOLUME))
        assert not system.path(VOLUME.path).exists()
        with pytest.raises(AgentError, match=r"on worker-1: .*No such file"):
            node_client.call(None, "worker-1", calls.Move(VOLUME, f"{CLONE}0"))
        node_client.call(None, "worker-1", calls.Hold(VOLUME))
        assert node_client.call(None, "worker-1", calls.Move(VOLUME, CLONE, "", CLONE)).replaced
        assert node_client.call(None, "worker-1", calls.Inspect(VOLUME)).restored == CLONE
        node_client.call(None, "worker-1", calls.Release(VOLUME))
    assert (system.path(VOLUME.path) / "file").read_text() == "cloned"


def test_a_control_plane_with_version_0_5_gets_a_clone_and_a_copy_back(system, release):
    program = [*volume_nodes.command(system.root), paths.NODEBAKE]
    command = [sys.executable, "-P", "-c", CONTROL_PLANE_OF_0_5, system.root, VOLUME.path, CLONE, *program]
    result = subprocess.run(command, env={"PYTHONPATH": str(release / "recipes")}, capture_output=True, text=True)
    assert result.stdout.split() == ["cloned", "copy"], result.stderr
