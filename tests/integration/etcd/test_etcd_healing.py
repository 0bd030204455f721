"""Test with real etcd how members begin a cluster, repair it by themselves, and what `nodebake recover` does."""

import json
import mmap
import random
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from nodebake.agent.etcd import database, retention
from nodebake.agent.etcd.client import EtcdError, revision_of
from nodebake.agent.etcd.member import data, removal, replay
from nodebake.builder.credentials import pki, store
from nodebake.builder.render import objects
from nodebake.protocol import paths
from tests.support import samples
from tests.support.etcd.members import Members
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import on_loopback

pytestmark = pytest.mark.gate

PLANES = ("control-1", "control-2", "control-3")


@pytest.fixture
def members(tmp_path: Path, binaries: Path) -> Iterator[Members]:
    cluster_members = Members(tmp_path, on_loopback(samples.ha()), binaries)
    yield cluster_members
    cluster_members.off()


@pytest.fixture
def running(members: Members) -> Members:
    members.on()
    members.ready()
    members.ctl("control-1", "put key value")
    assert_value(members, "value")
    eventually(lambda: all(has_stored_everything(members, name) for name in PLANES), "the databases are complete")
    return members


def has_stored_everything(members: Members, name: str) -> bool:
    """Return whether a member's file has the test's key and the leader's description. Both arrive with a delay."""
    with suppress(EtcdError):  # etcd is changing the file
        contents = database.inspect(members.machines[name].path(f"{paths.ETCD_MEMBER_DATA}/snap/db"))
        return bool(contents.kubernetes) and (contents.revision or 0) >= 3
    return False


def assert_value(members: Members, value: str, *names: str) -> None:
    """Wait until these members, or all, are the voters of one cluster, and assert its content."""
    members.ready(*names)
    for name in names or members.machines:
        assert members.ctl(name, "get key --print-value-only").strip() == value
        assert members.voters(name) == set(names or members.machines)


def back_up(members: Members, name: str) -> Path:
    done = members.nodebake(name, "backup")
    assert done.returncode == 0, done.stderr
    return max(members.machines[name].path(paths.ETCD_BACKUPS).glob("*.age"))


def recover(members: Members, name: str, *words: str) -> str:
    result = members.nodebake(name, "recover", *words, typed="y\n")
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def refusal(members: Members, name: str, *words: str) -> str:
    result = members.nodebake(name, "recover", *words, typed="y\n")
    assert result.returncode == 1, result.stdout + result.stderr
    return result.stdout + result.stderr


def reports(members: Members, name: str, text: str) -> bool:
    return text in members.problem(name)


def grow_from_one_to_three(members: Members) -> None:
    """The new members are a majority in their cluster file. The first member has a snapshot from before they came."""
    members.set_roster("control-1", members={"control-1": members.url("control-1")})
    members.on("control-1")
    members.ready("control-1")
    members.ctl("control-1", "put key value")
    members.freeze("control-1")
    members.take_snapshot("control-1")
    members.thaw("control-1")
    for name in PLANES[1:]:
        members.set_roster(name, generation=1)
        members.on(name)
    assert_value(members, "value")


def test_three_empty_members_start_one_cluster_despite_power_cuts(members: Members) -> None:
    pauses = random.Random(1)  # noqa: S311
    for _ in range(6):
        members.on()
        for name in pauses.sample(PLANES, 3):
            time.sleep(pauses.uniform(0, 1))
            members.off(name)
    members.on()
    members.ready()
    assert len(set(map(members.cluster, PLANES))) == 1


def test_members_wait_for_a_missing_member_until_an_operator_begins_without_it(members: Members) -> None:
    members.on("control-1", "control-2")
    assert "sudo nodebake recover" in members.waits("control-1", "control-3 does not answer")
    assert "recover empty" in refusal(members, "control-1")
    assert "Warning: control-3 does not answer" in recover(members, "control-1", "empty")
    members.ctl("control-2", "put key value")
    members.on("control-3")
    assert_value(members, "value")
    assert "needs no recovery" in recover(members, "control-3")


def test_a_wrong_founding_stops_at_the_first_contact(members: Members) -> None:
    grow_from_one_to_three(members)
    right = members.cluster("control-2")
    members.off("control-1")
    members.lose_disk("control-1")
    members.freeze("control-2", "control-3")
    members.on("control-1")  # from its first ISO, by which it is the only member
    members.ready("control-1")
    wrong = members.cluster("control-1")
    members.ctl("control-1", "put key wrong")

    members.thaw("control-2", "control-3")

    members.waits("control-1", f"this member of the etcd cluster {wrong} has stopped, because it has found")
    for name in PLANES[1:]:
        members.healers[name].until_true(partial(reports, members, name, f"also the etcd cluster {wrong}"), "reports")
    members.off("control-1")
    members.freeze("control-2", "control-3")
    members.on("control-1")
    members.waits("control-1", "has stopped")  # silence does not end the conflict
    members.thaw("control-2", "control-3")
    members.ready("control-2", "control-3")
    assert members.cluster("control-1") is None and not members.set_aside("control-1")
    assert "cannot recommend a candidate" in refusal(members, "control-1")
    output = recover(members, "control-2", "control-2", f"--end-cluster={wrong}")
    assert f"This replaces the etcd cluster {wrong}" in output
    assert_value(members, "value")
    assert members.cluster("control-1") == right and len(members.set_aside("control-1")) == 1
    eventually(lambda: not any(map(members.problem, PLANES)), "no machine reports a problem")


def test_a_snapshot_of_the_only_member_does_not_replace_the_cluster_that_has_grown(members: Members) -> None:
    grow_from_one_to_three(members)
    members.ctl("control-1", "put key later")
    members.off()
    members.revert_to_snapshot("control-1")
    members.on("control-1")
    members.ready("control-1")  # alone, with the ID of the cluster

    members.on("control-2", "control-3")

    eventually(partial(reports, members, "control-2", "there is also"), "the majority reports the conflict")
    assert not any(map(members.set_aside, PLANES))
    members.waits("control-1", "other members have a different history")
    members.ready("control-2", "control-3")
    [other] = re.findall(r"--end-cluster ([\w-]+)", refusal(members, "control-2", "control-2"))
    recover(members, "control-2", "control-2", f"--end-cluster={other}")
    assert_value(members, "later")
    assert len(members.set_aside("control-1")) == 1


def test_a_majority_keeps_its_data_after_a_recovery_on_a_member_that_was_cut_off(running: Members) -> None:
    right = running.cluster("control-1")
    running.freeze("control-1", "control-2")
    output = recover(running, "control-3")
    assert "may be part of a working majority" in output and f"This replaces the etcd cluster {right}" in output
    wrong = running.cluster("control-3")
    running.ctl("control-3", "put key stale")
    running.freeze("control-3")
    running.thaw("control-1", "control-2")
    running.ready("control-1", "control-2")
    for _ in range(50):
        running.client("control-1").put("key", "acknowledged")
    running.off("control-2")
    eventually(lambda: running.cluster("control-1") is None, "the majority is interrupted")

    running.thaw("control-3")

    eventually(partial(reports, running, "control-1", "there is also"), "the remaining member keeps running")
    output = refusal(running, "control-3")
    assert "cannot recommend a candidate" in output and "Recommended" not in output
    writes = dict(re.findall(r"cluster (\w+) on .* since the split: (\d+)", output))
    assert writes[right] == "50" and writes[wrong] in ("1", "2"), "the leader also describes its cluster"
    for words in ((), ("--yes",)):
        assert f"add: --end-cluster {right}" in refusal(running, "control-3", "control-3", *words)

    running.on("control-2")

    running.waits("control-3", "has stopped, because it has found")
    running.ready("control-1", "control-2")
    assert not running.set_aside("control-1") and not running.set_aside("control-2")
    result = running.nodebake("control-1", "recover", "control-1", typed=f"{wrong}\ny\n")
    assert result.returncode == 0, result.stderr
    assert_value(running, "acknowledged")
    assert running.cluster("control-3") == right


@pytest.mark.needs("age")
def test_a_lost_majority_waits_for_an_operator_who_is_offered_the_newest_data(running: Members) -> None:
    running.off("control-3")
    running.ready("control-1", "control-2")
    running.ctl("control-1", "put key newer")
    backup = back_up(running, "control-1")
    running.off()
    for name in PLANES[:2]:
        shutil.rmtree(running.machines[name].path(paths.ETCD_MEMBER_DATA))

    running.on()

    running.waits("control-1", "etcd has no majority, although all etcd machines answer")
    output = refusal(running, "control-3")
    row = r"control-3 \d+ \d+ min member on control-3, cluster \w+, Kubernetes v1\.37\.1"
    assert re.search(row, " ".join(output.split())), output
    assert f"Run on control-1: sudo nodebake recover {backup}" in output
    assert not any(map(running.cluster, PLANES))
    content = backup.read_bytes()
    backup.write_bytes(content[:-1])
    assert "may have the newest data, but the file is damaged" in refusal(running, "control-1")
    backup.write_bytes(content)
    assert "Volumes were not restored" in recover(running, "control-1")
    assert_value(running, "newer")


@pytest.mark.long
def test_a_disk_with_newer_data_is_kept_when_it_returns_after_a_recovery(running: Members) -> None:
    running.off("control-3")
    running.ready("control-1", "control-2")
    file = running.machines["control-1"].path(f"{paths.ETCD_MEMBER_DATA}/snap/db")
    earlier = file.read_bytes()
    running.ctl("control-1", "put key newer")
    running.ctl("control-1", "put later value")
    running.off()
    file.write_bytes(earlier)  # the newer data is only in the log
    running.lose_disk("control-2")
    running.on("control-2", "control-3")
    running.waits("control-2", "etcd has no majority: control-1 does not answer")
    recover(running, "control-3")

    running.on("control-1")

    running.waits("control-1", "has stopped, because it has found")
    assert not running.set_aside("control-1")
    recover(running, "control-1", "control-1", f"--end-cluster={running.cluster('control-3')}")
    assert_value(running, "newer")


def test_candidates_are_judged_by_what_etcd_reads(running: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = running.machines["control-1"]
    folder = machine.path(paths.ETCD_MEMBER_DATA)
    file = folder / data.DATABASE
    earlier = file.read_bytes()
    running.ctl("control-1", "put key newer")
    revision = json.loads(running.ctl("control-1", "put key newest -w json"))["header"]["revision"]
    for _ in range(2):  # transactions without a new revision, so that both meta pages and the log have the writes
        before = file.read_bytes()
        running.ctl("control-1", "lease grant 600")
        eventually(partial(lambda content: file.read_bytes() != content, before), "the database is written")
    running.off()
    intact = file.read_bytes()
    monkeypatch.setattr(paths, "PROGRAMS", machine.binaries)
    monkeypatch.setattr(paths, "ETCD_DATA", str(folder.parent))

    def judge(content: bytes) -> tuple[int | None, str]:
        file.write_bytes(content)
        with replay.replayed(folder) as result:
            assert file.read_bytes() == content
            return result.contents.revision, result.problem

    page = mmap.PAGESIZE
    for content in (bytes(page) + intact[page:], intact[:page] + bytes(page) + intact[2 * page :]):
        assert judge(content) == (revision, "")
        assert database.revision(file) == revision
    assert judge(earlier) == (revision, "")
    for content in (bytes(2 * page) + intact[2 * page :], intact[: 2 * page].ljust(len(intact), b"x")):
        assert judge(content) == (None, "etcd cannot read its database")
    next(folder.glob("wal/*.wal")).write_bytes(b"damaged" * 9999)
    assert judge(bytes(page) + intact[page:]) == (revision, "etcd cannot replay its log")
    monkeypatch.setattr(replay, "_START_S", 0)
    with pytest.raises(EtcdError, match="out of time"):  # a timeout does not prove damage
        judge(intact)


def test_a_member_replaces_itself_after_a_lost_disk_a_snapshot_or_damage(running: Members) -> None:
    before = running.cluster("control-1")
    leader = next(member.name for member in running.client("control-1").members() if member.leads)
    name = next(other for other in PLANES if other != leader)
    running.freeze(name)
    running.take_snapshot(name)
    running.thaw(name)
    running.ctl(name, "put key later")
    running.off(name)
    running.revert_to_snapshot(name)
    running.on(name)
    assert_value(running, "later")

    running.off(name)
    running.machines[name].path(f"{paths.ETCD_MEMBER_DATA}/snap/db").write_bytes(b"damaged" * 9999)
    running.on(name)
    running.waits(name, "its data is damaged")
    assert_value(running, "later")
    assert len(running.set_aside(name)) == 1

    joined = running.machines[name].path(paths.ETCD_JOINED_CLUSTER)
    assert joined.read_text() == before
    running.off(name)
    for file in running.machines[name].path(paths.ETCD_MEMBER_DATA).rglob("*"):
        if file.is_file():
            file.write_bytes(b"damaged" * 9999)
    running.on(name)
    assert_value(running, "later")

    running.off(name)
    running.lose_disk(name)
    running.set_roster(name, installBy="2020-01-01T00:00:00Z")
    running.on(name)
    assert_value(running, "later")
    assert running.cluster(name) == before


@pytest.mark.long
def test_the_newest_of_two_survivors_is_recommended(tmp_path: Path, binaries: Path) -> None:
    nodes = tuple(samples.node(f"etcd-{number}", "etcd", 30 + number) for number in range(1, 6))
    cluster = replace(samples.external_etcd(), nodes=(*nodes, *samples.external_etcd().control_planes))
    members = Members(tmp_path, on_loopback(cluster), binaries)
    try:
        members.on()
        members.ready()
        members.off("etcd-1")
        members.ready("etcd-2")
        members.ctl("etcd-2", "put key newest")
        members.off("etcd-3", "etcd-4", "etcd-5")
        members.lose_disk("etcd-3", "etcd-4", "etcd-5")
        members.on("etcd-3", "etcd-4", "etcd-5")
        members.waits("etcd-3", "etcd has no majority")
        assert "Run on etcd-2" in refusal(members, "etcd-3")
        recover(members, "etcd-2")
        members.on("etcd-1")
        assert_value(members, "newest")
    finally:
        members.off()


def test_only_a_finished_update_removes_members(members: Members) -> None:
    grow_from_one_to_three(members)
    members.set_roster("control-1", generation=2)  # an update that may still fail
    members.off("control-1")
    members.lose_disk("control-1")
    members.on("control-1")
    assert_value(members, "value")

    addresses = [str(members.machines[name].node.address) for name in PLANES]
    removal.retire(members.client("control-1"), 2, addresses[1:], addresses[:1])

    for name in PLANES[1:]:
        members.waits(name, f"{name} was removed from the cluster file")
    assert_value(members, "value", "control-1")
    members.set_roster("control-2", generation=3)
    assert_value(members, "value", "control-1", "control-2")


@pytest.mark.needs("age")
def test_a_backup_replaces_a_working_cluster_and_that_can_be_undone(running: Members, tmp_path: Path) -> None:
    backup = back_up(running, "control-2")
    content = backup.read_bytes()
    assert content.startswith(b"age-encryption.org/v1") and backup.stat().st_mode & 0o777 == 0o600
    running.ctl("control-1", "put key later")
    first = str(running.cluster("control-1"))
    recipient = subprocess.run(["age-keygen"], capture_output=True, text=True).stderr.split()[-1]
    plain = subprocess.check_output(["age", "-d", "-i", tmp_path / "secrets/backup.key", backup])
    foreign = subprocess.check_output(["age", "-r", recipient], input=plain)
    for wrong in (b"", content[:-1], content[:-20] + bytes(20), content + b"x", foreign, plain):
        (tmp_path / "wrong").write_bytes(wrong)
        assert "damaged, is not a backup of this cluster" in refusal(running, "control-1", str(tmp_path / "wrong"))
    for words in ((), ("--yes",), ("--yes", "--end-cluster=1234")):
        assert f"add: --end-cluster {first}" in refusal(running, "control-1", str(backup), *words)
    assert_value(running, "later")

    result = running.nodebake("control-1", "recover", str(backup), typed=f"{first}\ny\n")

    assert result.returncode == 0, result.stderr
    assert_value(running, "value")
    before, after = (retention.parse_name(file.name) for file in (backup, back_up(running, "control-2")))
    assert before and after and before.cluster_id != after.cluster_id, "the names of backups show the restore"
    [folder] = running.set_aside("control-3")
    recover(running, "control-3", str(folder), f"--end-cluster={running.cluster('control-3')}")
    assert_value(running, "later")


@pytest.mark.needs("age")
def test_data_that_needs_another_key_or_a_newer_kubernetes_is_refused(tmp_path: Path, binaries: Path) -> None:
    members = Members(tmp_path, on_loopback(samples.single()), binaries)
    [(name, machine)] = members.machines.items()
    configuration = machine.path(paths.ENCRYPTION_CONFIGURATION)
    [key] = re.findall(r"baked-[\w-]+", configuration.read_text())
    with ExitStack() as stack:
        stack.callback(members.off)
        members.on()
        members.ready()
        etcd = members.client(name)
        etcd.put("/registry/secrets/default/deleted", "k8s:enc:secretbox:v1:retired:")
        etcd.delete("/registry/secrets/default/deleted")
        etcd.put("/registry/configmaps/default/hostile", "k8s:enc:secretbox:v1:hostile:")
        for number in range(100):  # several levels of pages
            etcd.put(f"/registry/secrets/default/{number % 20}", f"k8s:enc:secretbox:v1:{key}:{'x' * 100 * number}")
        eventually(lambda: bool(etcd.read_prefix(database.ABOUT_KEY.decode())), "the cluster is described")
        backup = back_up(members, name)
        words = (str(backup), f"--end-cluster={members.cluster(name)}")
        right = configuration.read_bytes()

        configuration.write_bytes(objects.document([objects.encryption_configuration({1: bytes(32)})]))
        assert f"its Secrets are encrypted with the key {key}, and this" in refusal(members, name, *words)
        configuration.write_bytes(right)
        machine.path(paths.VERSIONS).write_text(json.dumps({"kubernetes": "v1.36.4"}))
        assert "Kubernetes v1.37.1 has written the data" in refusal(members, name, *words)
        assert not members.set_aside(name)
    file = machine.path(f"{paths.ETCD_MEMBER_DATA}/snap/db")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(paths, "PROGRAMS", binaries)
        assert database.revision(file) == revision_of(file) > 100


def test_a_kubelet_prevents_an_empty_cluster_even_after_it_is_off(members: Members, tmp_path: Path) -> None:
    cluster = members.machines["control-1"].cluster
    now = datetime.now(UTC)
    worker = cluster.node("worker-2")
    key = pki.new_key("ecdsa-p256")
    authority = store.open(tmp_path / "secrets", cluster, now=now).authorities["kubelet-serving"]
    subject = pki.Subject("kubelet", None, True, False, (str(worker.address),))
    expired = pki.leaf(subject, key, authority, start=now - timedelta(hours=1), end=now, serial_seed=bytes(32))
    (tmp_path / "kubelet.pem").write_bytes(expired + key)
    command = ["openssl", "s_server", "-www", "-accept", f"{worker.address}:10250", "-cert", "kubelet.pem"]
    objection = "worker-2 has been a node of this cluster. With a backup target"
    with subprocess.Popen(command, cwd=tmp_path) as kubelet, ExitStack() as stack:
        stack.callback(kubelet.kill)
        members.on()
        members.waits("control-1", objection)
    members.off()
    members.on()
    for name in PLANES:
        members.waits(name, objection)
    recover(members, "control-3", "empty")
    assert_value(members, "")


def test_no_cluster_begins_by_itself_after_install_by(members: Members) -> None:
    for name in PLANES:
        members.set_roster(name, installBy="2020-01-01T00:00:00Z")
    members.on()
    assert "nodebake recover" in members.waits("control-1", "no member has data, but installBy")
