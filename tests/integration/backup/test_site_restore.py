"""Save bundles and added images with the payload's rclone and restic, and bring them to another content service."""

import hashlib
import json
import os
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path
from subprocess import PIPE, STDOUT

import pytest

from nodebake.agent.backup_store import added_images, repository
from nodebake.agent.content import images
from nodebake.agent.content.client import Client
from nodebake.agent.content.index import FINISHED, OFFERED, STARTED, parse_entries
from nodebake.agent.etcd import backup_target, database
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.restore import bundles
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.lab.harness.workload import write_image
from tests.support import samples
from tests.support.backup import backup_programs
from tests.support.content_service.content import client, serving
from tests.support.etcd.members import Members
from tests.support.machines.layout import Layout, on_loopback
from tests.support.updates.follower import MANIFEST

pytestmark = [pytest.mark.long, pytest.mark.needs("root")]


@dataclass(frozen=True)
class Site:
    """A mounted target, and the content services of control-1 before and after the loss of its disk."""

    folder: Path
    programs: dict[str, str]
    lost: Client
    new: Client

    @property
    def target(self) -> Path:
        return self.folder / "target"

    @property
    def workspace(self) -> Path:
        (self.folder / "workspace").mkdir(exist_ok=True)
        return self.folder / "workspace"

    def machine(self, name: str = "control-1") -> System:
        system = System(self.folder / name)
        write_atomic(system.path(paths.NODE_JSON), json.dumps({"cluster": "ha", "node": name}))
        write_atomic(system.path(paths.UPDATE_KEY), f"key of {name}")
        write_atomic(system.path(paths.ETCD_BACKUP_KEY), "AGE-SECRET-KEY-1FIRST\n")
        system.path(paths.UPDATE_FOLDER).mkdir(parents=True, exist_ok=True)
        backup_programs.configure(system, BackupTarget(str(self.target)), self.programs)
        return system

    def finish_update(self, system: System, number: int) -> set[str]:
        """Give the lost store a bundle with one part, upload it, and return its digests."""
        manifest = replace(MANIFEST, lineage=Lineage(Generation(number)))
        blobs = {hashlib.sha256(blob).hexdigest(): blob for blob in (manifest.as_manifest().encode(), os.urandom(9999))}
        for digest, blob in blobs.items():
            self.lost.send("PUT", f"/blobs/{digest}", blob)
        for entry in (STARTED, FINISHED):
            self.lost.call("PUT", f"/entries/{entry}", list(blobs))
        target = replace(ClusterTarget.first(Build(manifest.generation)), sequence=number)
        generations.remember(system, GenerationRecord(target=target))
        self.upload(system)
        return set(blobs)

    def upload(self, system: System) -> None:
        with backup_target.attached(system) as target:
            bundles.upload(target, "uid", self.workspace)

    def files(self) -> set[str]:
        return {file.name for file in self.target.glob("ha/control-1/bundles/*")}


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.fixture
def site(programs: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    single = replace(samples.ha(), nodes=samples.ha().control_planes[:1])
    clusters = {name: on_loopback(single) for name in ("lost", "new")}
    lost, new = (Layout(tmp_path / name, item, item.control_planes[0], tmp_path) for name, item in clusters.items())
    site = Site(tmp_path, programs, client(lost), client(new))
    monkeypatch.setattr(bundles, "local_client", lambda seconds: site.lost)
    subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "tmpfs", site.target], check=True)
    try:
        with serving(lost), serving(new):
            yield site
    finally:
        subprocess.run(["umount", site.target], check=True)


def test_the_newest_bundles_return_and_an_empty_store_displaces_nothing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = site.machine()
    first = site.finish_update(system, 2)
    second = site.finish_update(system, 3)
    saved = site.files()
    assert second < saved and len(saved) == len(second) + 1 and not first & saved

    blob = site.target / "ha/control-1/bundles" / min(second)
    content = blob.read_bytes()
    blob.write_bytes(content[::-1])
    (site.target / "ha/control-1/bundles-checked").write_text("0")
    site.upload(system)
    assert blob.read_bytes() == content

    monkeypatch.setattr(bundles, "local_client", lambda seconds: site.new)
    with pytest.raises(AgentError, match="the earlier ones stay"):
        site.upload(system)
    assert site.files() == saved

    index = bundles.read_index(system)
    assert (index.installation, index.generation) == ("uid", 3)
    bundles.download(system, site.new, index)
    bundles.publish(site.new, index)
    entries = parse_entries(site.new.send("GET", "/entries"))
    assert {name: set(entry.blobs) for name, entry in entries.items()} == dict.fromkeys(
        (OFFERED, STARTED, FINISHED), second
    )


def test_only_the_machines_own_index_and_intact_blobs_are_accepted(site: Site) -> None:
    system = site.machine()
    digest = min(site.finish_update(system, 2))
    folder = site.target / "ha/control-1/bundles"
    index = bundles.read_index(system)
    blob = (folder / digest).read_bytes()
    for damaged in (blob[::-1], blob * 2):
        (folder / digest).write_bytes(damaged)
        with pytest.raises(AgentError, match="missing or damaged"):
            bundles.download(system, site.new, index)

    [file] = folder.glob("index-*")
    text = file.read_text()
    file.write_text(text.replace('"uid"', '"bad"'))
    with pytest.raises(AgentError, match="no intact index"):
        bundles.read_index(system)
    file.write_text(text)
    write_atomic(site.target / f"ha/control-3/bundles/index-{'0' * 64}.json", "[")
    with pytest.raises(AgentError, match=r"the index that control-3 has saved.*move its directory `bundles` away"):
        bundles.read_index(system)
    shutil.move(site.target / "ha/control-3/bundles", site.target / "ha/control-3/unreadable")
    site.finish_update(site.machine("control-2"), 2)
    assert bundles.read_index(system) == index

    site.finish_update(site.machine("control-2"), 3)
    with pytest.raises(AgentError, match="Run the command on control-2"):
        bundles.read_index(system)
    shutil.rmtree(folder)
    shutil.move(site.target / "ha/control-2/bundles", folder)
    with pytest.raises(AgentError, match="no intact index"):
        bundles.read_index(system)


@pytest.fixture
def current(site: Site) -> Iterator[repository.Repository]:
    system = site.machine()
    with backup_target.attached(system) as target:
        yield repository.keys(system)[-1].of_cluster(target)


def test_added_images_return_unless_they_were_removed(site: Site, current: repository.Repository) -> None:
    def add(name: str) -> None:
        (site.folder / "data").write_bytes(os.urandom(100_000))
        images.add(site.lost, write_image(site.folder / "image.tar", name, {"data": site.folder / "data"}))

    current.run("init")
    for name in ("example.com:5000/team/kept:1", "example.com/removed:1"):
        add(name)
    added_images.save(site.lost, current)
    add("example.com:5000/team/kept:1")
    images.remove(site.lost, "example.com/removed:1")
    for store in (site.lost, site.lost, site.new):
        added_images.save(store, current)
        assert len(current.snapshots()) == 1

    added_images.restore(site.new, current)
    assert images.listing(site.new) == images.listing(site.lost) != []


@pytest.mark.built
def test_the_command_replaces_an_empty_cluster_of_three_members(
    programs: dict[str, str], binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is no API server, so each run is interrupted when it begins to wait for one."""
    members = Members(tmp_path, on_loopback(samples.ha()), binaries)
    plane = members.machines["control-1"]
    target = tmp_path / "target"
    for machine in members.machines.values():
        write_atomic(machine.path(paths.GENERATION), Lineage(Generation(1, "first")).to_json())
    write_atomic(plane.path(paths.KEY_STATE), json.dumps(Keys()._asdict()))
    plane.path(paths.UPDATE_FOLDER).mkdir(parents=True)
    write_atomic(plane.path("/bin/systemctl"), "#!/bin/sh\n", mode=0o755)
    monkeypatch.setenv("PATH", f"{plane.path('/bin')}:{os.environ['PATH']}")
    backup_programs.configure(System(plane.root), BackupTarget(str(target)), programs)

    def bootstrap(uid: str) -> str:
        members.on()
        members.ready()
        members.ctl("control-1", f"put {database.KUBE_SYSTEM.decode()} {uid}")
        return members.cluster("control-1") or ""

    def restore(*answers: str) -> str:
        command = ["timeout", "100", str(plane.path(paths.NODEBAKE)), "restore", "site"]
        with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True) as process:
            assert process.stdin and process.stdout
            process.stdin.write("\n".join(answers))
            process.stdin.close()
            lines = list(takewhile(lambda line: "waiting for the API server" not in line, process.stdout))
            process.terminate()
        print(*lines, sep="")
        return "".join(lines)

    with ExitStack() as stack:
        subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "tmpfs", target], check=True)
        stack.callback(subprocess.check_call, ["umount", target])
        stack.callback(members.off)
        stack.enter_context(plane.running("nodebake-content.service")).until("serving")
        uid = str(uuid.uuid4())
        bootstrap(uid)
        for words in (["backup"], ["backup", "upload"]):
            subprocess.run([plane.path(paths.NODEBAKE), *words], check=True)
        members.off()
        members.lose_disk(*members.machines)
        plane.path(paths.BACKUP_TARGET).unlink()
        empty = bootstrap(str(uuid.uuid4()))

        assert "Nothing was changed" in restore(str(target), "y")
        assert members.cluster("control-2") == empty and not plane.path(paths.TYPED_BACKUP_TARGET).exists()
        output = restore(str(target), empty)
        assert f"ENDS the etcd cluster {empty}" in output and "etcd is recovered" in output, output
        assert uid in members.ctl("control-3", f"get {database.KUBE_SYSTEM.decode()}")
        restored = members.cluster("control-3")
        output = restore()
        assert "has the site's data" in output and "nodebake: cannot" not in output, output
        assert members.cluster("control-3") == restored
