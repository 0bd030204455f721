"""The backups and the copies that each release has left at a backup target can be restored."""

import base64
import io
import shutil
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodebake.agent.backup import copy_to_node
from nodebake.agent.backup_store import added_images, catalog, objects
from nodebake.agent.backup_store.index import Contents
from nodebake.agent.content.index import FINISHED, parse_entries
from nodebake.agent.content.store import IMAGE, Store
from nodebake.agent.controller.inventory import title
from nodebake.agent.controller.objects import object_record
from nodebake.agent.etcd import backup_target, backups, database, target_owner, uploads
from nodebake.agent.host import generations
from nodebake.agent.host.system import System
from nodebake.agent.install import generation_record
from nodebake.agent.kube.client import Api
from nodebake.agent.kube.client_certificates import Identity, kubernetes_ca
from nodebake.agent.restore import bundles
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from tests.frozen.samples import CLUSTER, Sample
from tests.lab.backup.lost_site import ADDED_IMAGE
from tests.support import samples
from tests.support.backup import backup_programs
from tests.support.content_service import content
from tests.support.etcd.members import Members
from tests.support.kubernetes.plane import is_ready
from tests.support.machines.layout import Layout, on_loopback

pytestmark = pytest.mark.needs("age")


def etcd_backups(sample: Sample) -> list[Path]:
    """Return the backup from before the update, and that from after it."""
    return sorted((sample.unpack("target") / CLUSTER / "control-1").glob("*.age"))


@pytest.mark.usefixtures("age")
def test_the_backups_have_the_records_of_etcd(sample: Sample, monkeypatch: pytest.MonkeyPatch) -> None:
    plane = sample.machine("control-1")
    for name in ("ETCD_BACKUP_KEY", "RETIRED_BACKUP_KEYS", "ETCD_BACKUPS"):
        monkeypatch.setattr(paths, name, str(plane.path(getattr(paths, name))))
    for file, generation in zip(etcd_backups(sample), sample.generations, strict=True):
        with backups.opened(file) as snapshot:
            assert database.inspect(snapshot) == backups.contents(Path(paths.ETCD_BACKUPS, file.name))
            assert database.installation(snapshot) == sample.machine("worker-1").text(paths.JOINED_CLUSTER)
            record = generation_record.in_snapshot(snapshot)
        if sample.version != "0.3.0":  # the move takes this record from the machines' disks
            assert record.finished and record.finished.generation == generation
            assert record.target and record.target.build.generation == generation


def test_recover_brings_back_the_objects(sample: Sample, binaries: Path) -> None:
    members = Members(sample.folder / "new", on_loopback(samples.single()), binaries)
    [(name, machine)] = members.machines.items()
    for path in (paths.ETCD_BACKUP_KEY, paths.ENCRYPTION_CONFIGURATION, paths.VERSIONS):
        shutil.copyfile(sample.machine("control-1").path(path), machine.path(path))
    credential = machine.path("/run/credentials/kube-apiserver.service/encryption.yaml")  # the layout's own copy
    shutil.copyfile(machine.path(paths.ENCRYPTION_CONFIGURATION), credential)
    with ExitStack() as stack:
        stack.callback(members.off)
        members.on()
        members.ready()

        backup = str(etcd_backups(sample)[-1])
        result = members.nodebake(name, "recover", backup, "--yes", f"--end-cluster={members.cluster(name)}")

        assert result.returncode == 0, result.stdout + result.stderr
        server = stack.enter_context(machine.running("kube-apiserver.service"))
        authority = kubernetes_ca(System(machine.root))
        identity = Identity(authority, sample.folder / "admin.pem", "tester", "system:masters")
        api = Api(f"https://{machine.localhost}:6443", authority.certificate, identity)
        stack.callback(api.close)
        server.until_true(lambda: is_ready(api), "ready")
        secret = api.call("GET", "/api/v1/namespaces/default/secrets/kept")
        assert base64.b64decode(secret["data"]["key"]) == b"value"
        entry = object_record.get(api).entries["ConfigMap default/motd"]
        config_map = api.call("GET", entry.path)
        assert (config_map["metadata"]["uid"], config_map["data"]) == (entry.uid, {"message": "updated"})


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.mark.built
def test_everything_at_the_target_comes_back(
    sample: Sample, programs: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = sample.machine("control-1")
    monkeypatch.setattr(backup_target, "_is_top_of_disk", lambda _: True)  # only root could mount the directory
    with sample.read_whole("target") as target:
        backup_programs.configure(plane, BackupTarget(str(target)), programs)
        copies = uploads.listed(plane)
        assert [copy.backup.is_before_update for copy in copies] == [True, False]
        for copy, file in zip(copies, etcd_backups(sample), strict=True):
            assert uploads.download(plane, copy.name, sample.folder).stat().st_size == file.stat().st_size
        if sample.version != "0.3.0":  # which uploads nothing else
            with backup_target.attached(plane) as attached:
                target_owner.require_own(attached, sample.machine("worker-1").text(paths.JOINED_CLUSTER) or "")
            with catalog.opened(plane) as found:
                check_volumes(sample, found)
            check_bundles_and_image(sample, plane)
        if sample.is_at_least("0.5.0"):
            check_points(plane)
            check_markers(plane, target / CLUSTER)
            check_earlier_indexes(plane, target / CLUSTER)


def check_volumes(sample: Sample, found: catalog.Catalog) -> None:
    assert not found.problems
    assert [copy.before for copy in found.copies if copy.before and copy.name == "default/data"] == [2]
    others = ["default/deleted", "default/held", "shop/data"] if sample.is_at_least("0.5.0") else []
    copies = found.last_good_copies()
    assert [copy.name for copy in copies] == ["default/data", *others]
    for copy in copies:
        assert (copy.node, copy.is_consistent) == ("worker-1", True)
        with tarfile.open(fileobj=io.BytesIO(b"".join(copy_to_node.chunks_of(copy)))) as archive:
            [note] = [member for member in archive if Path(member.name) == Path("note")]
            assert archive.extractfile(note).read() == b"saved\n"
    for repository in {*found.repositories, *(copy.repository for copy in copies)}:
        repository.run("check", "--read-data")


def check_points(plane: System) -> None:
    """Each restore point has its objects, and one is from before the update."""
    with backup_target.attached(plane) as target:
        points = Contents(target).index.moments
        saved = {point.run: objects.load(target, point.objects) for point in points if point.objects}
    assert not any(loaded.gaps or loaded.has_retired_key for loaded in saved.values())
    [before] = [point for point in points if point.before]
    assert (before.namespace, before.is_whole, len(before.entries)) == ("default", True, 3)
    latest = next(point for point in reversed(points) if point.namespace == "default")
    for point, message in ((before, "installed"), (latest, "updated")):
        items = {title(item): item for item in saved[point.run].items}
        assert items["ConfigMap default/motd"]["data"] == {"message": message}
        assert base64.b64decode(items["Secret default/kept"]["data"]["key"]) == b"value"


def check_markers(plane: System, folder: Path) -> None:
    with backup_target.attached(plane) as target:
        assert uploads._is_paired(target, generations.completed_plan(plane))
        assert not bundles._find_damage_if_due(target)
    assert "Version 0.4 cannot" in (folder / "restic-of-version-0.5/snapshots/README").read_text()


def check_earlier_indexes(plane: System, folder: Path) -> None:
    """If the newest index is lost, the one before it takes its place."""
    with backup_target.attached(plane) as target:
        for file in sorted(folder.glob("index/*"), reverse=True):
            contents = Contents(target)
            assert contents.is_stored and contents.index.moments
            file.unlink()


def check_bundles_and_image(sample: Sample, plane: System) -> None:
    """The content service of a new control plane gets what the frozen one had."""
    cluster = on_loopback(samples.single())
    machine = Layout(sample.folder / "new/root", cluster, cluster.nodes[0])
    index = bundles.read_index(plane)
    assert index.generation == 2 and index.record.target == generations.record(plane).target
    with content.serving(machine):
        client = content.client(machine)
        bundles.download(plane, client, index)
        bundles.publish(client, index)
        with catalog.opened(plane) as found:
            assert added_images.restore(client, found.repositories[-1]) == [ADDED_IMAGE]
        restored = parse_entries(client.send("GET", "/entries"))
    frozen = Store(plane.path(paths.CONTENT_STORE), limit=0).entries
    for name in (FINISHED, IMAGE + ADDED_IMAGE):
        assert restored[name].blobs == frozen[name].blobs
