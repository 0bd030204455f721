"""The agent reads what each release has left on a control plane and on a worker."""

import json
import os
import re
import tarfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup_store import repository
from nodebake.agent.content.index import FINISHED
from nodebake.agent.content.store import IMAGE, Store
from nodebake.agent.controller import inventory
from nodebake.agent.controller.charts import releases
from nodebake.agent.etcd import backup_target, backups, uploads
from nodebake.agent.etcd.member import data, roster
from nodebake.agent.host import crypto, generations, identity, last_rollout
from nodebake.agent.host.system import System
from nodebake.agent.install import move_from_0_3, rollback
from nodebake.agent.install.artifact import Reason, installed_files
from nodebake.agent.install.checks import preflight
from nodebake.agent.install.logins import removed_logins
from nodebake.agent.install.store import generation_store
from nodebake.agent.kube import api_servers
from nodebake.agent.status import addons, cluster_objects, etcd_disk, first_boot, target
from nodebake.agent.update import bundle, progress
from nodebake.agent.update.command import machine_list
from nodebake.agent.update.machine import activation
from nodebake.agent.volume_service import changed_files, holds, set_aside_expiry
from nodebake.agent.volumes import scan, set_aside, set_aside_list
from nodebake.agent.volumes.directory import Directory, LocalVolume
from nodebake.protocol import paths, versions
from nodebake.protocol.artifacts.parts import PartDescription
from nodebake.protocol.machine import netplan, restarts
from nodebake.protocol.updates import facts, rotation
from nodebake.protocol.updates.rollout import RolloutState
from tests.frozen.samples import CLUSTER, Sample
from tests.lab.backup.lost_site import ADDED_IMAGE, MOUNT_POINT

ADDRESSES = {"control-1": "192.168.10.11", "worker-1": "192.168.10.21"}


@pytest.mark.needs("openssl")
@pytest.mark.usefixtures("age")
def test_a_control_plane(sample: Sample, monkeypatch: pytest.MonkeyPatch) -> None:
    with sample.read_whole("control-1"):
        system = sample.machine("control-1")
        monkeypatch.setattr(paths, "ETCD_ROSTER", str(system.path(paths.ETCD_ROSTER)))
        check_identity(sample, system, "control-1", generation=2)
        check_installation(sample, system, generation=2)
        check_generation_record(sample, system)
        check_last_update(sample, system)
        check_keys(sample, system)
        check_objects(sample, system)
        check_content_store(sample, system)
        check_etcd(system)


def test_a_worker(sample: Sample, monkeypatch: pytest.MonkeyPatch) -> None:
    with sample.read_whole("worker-1"):
        system = sample.machine("worker-1")
        check_identity(sample, system, "worker-1", generation=1)  # the update has changed none of its files
        check_installation(sample, system, generation=1)
        check_generation_record(sample, system)
        assert len(system.text(paths.JOINED_CLUSTER) or "") == 36
        volume = sample.volume("default/data")
        assert system.text(f"{volume}/note") == "saved\n"
        assert not Directory(system, volume).is_lost(0)
        if sample.is_at_least("0.5.0"):
            monkeypatch.setattr(os, "setxattr", Mock())  # only root may mark a released volume
            check_holds(sample, system)
            check_set_aside_data(sample, system)
            check_copied_files(sample, system)
        elif sample.version == "0.4.0":
            set_aside.remember(system, volume)
            assert set_aside_notes(system) == {("default/data", "replaced"): "replaced\n"}


def set_aside_notes(system: System) -> dict[tuple[str, str], str]:
    """Return the claim and the kind of each piece of set-aside data -> the text of its file."""
    notes = {}
    for entry in set_aside_expiry.entries(system):
        assert entry.days_left == (7 if entry.is_deleted else None), "only the data of a deleted claim has a term"
        with set_aside.taken(system, entry) as folder:
            notes[entry.claim, entry.name.partition("-")[0]] = (folder / "note").read_text()
    return notes


def check_holds(sample: Sample, system: System) -> None:
    """One restore was killed after its new data had moved into place, and the other one before."""
    for claim, label, note in (("default/held", "[0-9a-f]{8}", "saved\n"), ("shop/data", "", "replaced\n")):
        volume = bound_volume(sample, claim)
        state = holds.inspect(system, volume)
        assert not system.exists(volume.path) and not state.is_lost and re.fullmatch(label, state.restored)
        holds.release(system, volume)
        assert system.text(f"{volume.path}/note") == note


def bound_volume(sample: Sample, claim: str) -> LocalVolume:
    name = Path(sample.volume(claim)).name.partition("_")[0]
    volume = LocalVolume.of(json.loads((sample.unpack("cluster") / "api/v1/persistentvolumes" / name).read_text()))
    assert volume
    return volume


def check_set_aside_data(sample: Sample, system: System) -> None:
    assert set_aside_notes(system) == {
        ("default/data", "before"): "saved\n",
        ("default/data", "replaced"): "replaced\n",
        ("default/deleted", "before"): "saved\n",
        ("default/deleted", "deleted"): "saved\n",
        ("default/held", "before"): "saved\n",
        ("default/held", "replaced"): "replaced\n",
    }
    entries = set_aside_expiry.entries(system)
    assert all(entry.size for entry in entries) and set(set_aside_list.of_machine(system).entries) == set(entries)
    assert {entry.rollback_generation for entry in entries if entry.copy} == {sample.generations[0].number}


def check_copied_files(sample: Sample, system: System) -> None:
    """Without a readable record, even an empty volume might have rewritten files."""
    (sample.folder / "empty").mkdir()
    for record in system.path("/var/lib/nodebake/copied-files").iterdir():
        fingerprint = record.read_bytes()[:32].decode()
        assert not changed_files.are_possible(system, record.name, fingerprint, scan.scan(sample.folder / "empty"))


def check_identity(sample: Sample, system: System, name: str, generation: int) -> None:
    site = sample.unpack("site") / "plain"
    machine = identity.identity(system)
    assert (machine.cluster, machine.node, machine.generation) == (CLUSTER, name, generation)
    assert (site / f"{CLUSTER}.id").read_text().startswith(machine.cluster_id)
    assert system.text(paths.ETCD_DATA_OWNER) == preflight.etcd_data_owner(machine)
    assert identity.environment(system)["NODE_NAME"] == name
    assert versions.installed(system.path(paths.VERSIONS))["kubernetes"].startswith("v1.")
    assert [server.host for server in api_servers.listed(system.text(paths.API_SERVERS) or "")] == ["192.168.10.11"]
    for path in (paths.NETWORK, paths.APPLIED_NETWORK):
        [device] = netplan.devices(netplan.parse(system.text(path))).values()
        assert device["addresses"] == [f"{ADDRESSES[name]}/24"]
    assert "localStorage" in [addon.key for addon in addons.check_all(system, [], has_api=False)]
    assert system.read(paths.SIGNING_PUBLIC_KEY) == (site / f"{CLUSTER}.yaml.secrets/signing.pub").read_bytes()
    removed_logins.learn_from(system, Mock(**{"send.return_value": "[]"}), generation, keeps_one=False)
    assert len(removed_logins.read(system)) == 1, "the machine has one SSH key"
    assert json.loads(system.text(paths.MANAGED_ACCOUNTS) or "") == {"admin": False}
    if sample.is_at_least("0.5.0"):
        assert (system.text(paths.CONSOLE_PASSWORD) or "").startswith("$7$"), "root's password has a hash for crypt(5)"


def check_installation(sample: Sample, system: System, generation: int) -> None:
    boot = first_boot.read_progress(system)
    assert boot.installed and {step.state for step in boot.steps} == {first_boot.StepState.DONE}
    healthy = generation_store.newest(system)
    assert healthy and healthy.digest == generation_store.installed_digest(system)
    first = generation_store.earlier(system)[0] if generation > 1 else healthy
    assert generation_store.reason_of(first) == Reason.INSTALL and first.media
    assert generation_store.reason_of(healthy) == (Reason.UPDATE if generation > 1 else Reason.INSTALL)
    assert rollback.installed_version(system).startswith(identity.release(system))
    assert paths.NODE_JSON in installed_files(system)
    programs = restarts.Content(system.text(paths.PROGRAM_DIGESTS) or "")
    assert restarts.inputs({paths.PROGRAM_DIGESTS: programs})
    if sample.version != "0.3.0":
        assert PartDescription.parse(system.text(paths.SETTINGS_PART)).needs
        assert PartDescription.parse(system.text(paths.IDENTITY_PART)).encode() == system.read(paths.IDENTITY_PART)


def check_generation_record(sample: Sample, system: System) -> None:
    installed, updated = sample.generations
    assert move_from_0_3.is_needed(system) == (sample.version == "0.3.0")
    if sample.version == "0.3.0":
        artifact = Mock(node_files=system)
        move_from_0_3.check(system, artifact)
        move_from_0_3.convert(system, artifact)
    record = generations.record(system)
    assert record.newest and record.newest.generation == updated
    assert record.target and record.target.build.generation == updated
    if sample.version != "0.3.0":  # the move leaves no rollback generation
        assert (
            record.target.is_finished
            and record.target.rollback_build
            and record.target.rollback_build.generation == installed
        )
    highest = generations.highest(system)
    assert highest and highest.generation == generations.running(system)
    assert target.state(system) == ("generation 2; this machine: at target", [])
    rollout = last_rollout.read(system)
    assert rollout and (rollout.state, rollout.generation) == (RolloutState.FINISHED, 2)
    assert rollout.sequence == progress.highest_sequence(system)


def check_last_update(sample: Sample, system: System) -> None:
    last = activation.load(system)
    assert not last.is_running and last.restarts_nothing
    assert last.previous_versions == versions.installed(system.path(paths.VERSIONS))
    for head in (generations.last_finished(system), generations.of_node_files(system)):
        assert head and head.generation == sample.generations[-1] and facts.built_with(head.facts) == sample.version


def check_keys(sample: Sample, system: System) -> None:
    """The machine has the keys of the site's store."""
    store = sample.unpack("site") / f"plain/{CLUSTER}.yaml.secrets"
    assert rotation.read(system.path(paths.KEY_STATE)).number == 0
    assert [key.text for key in repository.keys(system)] == (store / "backup.key").read_text().split()
    assert system.read(paths.UPDATE_KEY) == (store / "update/control-1.key").read_bytes()
    assert system.read(paths.WORKERS_KEY) == (store / "update/_workers.key").read_bytes()
    assert (store / "encryption.key").read_text().strip() in (system.text(paths.ENCRYPTION_CONFIGURATION) or "")
    if sample.is_at_least("0.5.0"):
        assert system.read(paths.OBJECTS_KEY) == (store / "saved-objects.key").read_bytes()


def check_objects(sample: Sample, system: System) -> None:
    folder = system.path(paths.INVENTORY).parent
    desired = inventory.read_artifact(folder)
    assert desired.objects["ConfigMap default/motd"]["data"] == {"message": "updated"}
    assert desired.inventory.kubelets.keys() == ADDRESSES.keys()
    if sample.version != "0.3.0":  # the move replaces these files
        assert machine_list.read(system).machines.keys() == ADDRESSES.keys()
        release = releases.read(folder, desired.inventory.document)["default/web"]
        assert "updated" in release.values
        with tarfile.open(release.archive) as chart:
            assert "chart/Chart.yaml" in chart.getnames()
        report = cluster_objects.read_report(system)
        assert report.state and [(item.name, item.status) for item in report.releases] == [("default/web", "deployed")]


def check_content_store(sample: Sample, system: System) -> None:
    store = Store(system.path(paths.CONTENT_STORE), limit=0)
    assert not store.index.has_lost_entries and store.incomplete_entries() == []
    blobs = {digest: b"".join(store.read(digest)) for entry in store.entries.values() for digest in entry.blobs}
    assert any(b"added\n" in blobs[digest] for digest in store.entries[IMAGE + ADDED_IMAGE].blobs)
    if sample.version != "0.3.0":  # the move deletes its bundles
        manifest = crypto.verify_manifest(system, blobs[store.entries[FINISHED].top])
        packed = bundle.decrypt_node_files(system, blobs[manifest.node_files.digest], manifest, "control-1")
        assert bundle.unpack_node_files(packed)[paths.INVENTORY] == system.read(paths.INVENTORY)


def check_etcd(system: System) -> None:
    assert roster.read().members == {"control-1": "https://192.168.10.11:2380"}
    cluster = data.read_record(system.path(paths.ETCD_MEMBER_DATA)).origin.cluster
    assert cluster and cluster == system.text(paths.ETCD_JOINED_CLUSTER)
    assert etcd_disk.read_latency(system)
    assert backup_target.mount_point(system) == MOUNT_POINT
    for description in system.path(paths.ETCD_BACKUPS).glob(".*.json"):
        contents = backups.contents(description.with_name(description.stem.removeprefix(".")))
        assert contents.cluster == cluster and contents.revision and contents.keys
    uploaded = uploads.last_time(system)
    assert uploaded and uploads.state(system, uploaded)[0].endswith(f"{cluster}.db.gz.age")
