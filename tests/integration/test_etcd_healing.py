"""Test with real etcd how members begin a cluster, repair it by themselves, and return to a backup."""

from __future__ import annotations

import random
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from recipes.agent.etcd import retention
from recipes.agent.protocol import paths
from recipes.credentials import pki, store
from tests.support import samples
from tests.support.layout import on_loopback
from tests.support.members import Members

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
    return members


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


def test_three_empty_members_start_one_cluster_despite_power_cuts(members: Members) -> None:
    pauses = random.Random(1)  # noqa: S311
    for _ in range(6):
        members.on()
        for name in pauses.sample(PLANES, 3):
            time.sleep(pauses.uniform(0, 1))
            members.off(name)
    members.on()
    members.ready()
    assert len(members.clusters()) == 1


def test_five_members_with_different_agreements_start_one_cluster(tmp_path: Path, binaries: Path) -> None:
    nodes = [samples.node(f"etcd-{number}", "etcd", 30 + number) for number in range(1, 6)]
    cluster = samples.external_etcd()
    cluster = replace(cluster, nodes=(*nodes, *cluster.control_planes))
    members = Members(tmp_path, on_loopback(cluster), binaries)
    for names in (("etcd-1", "etcd-2"), ("etcd-3", "etcd-4"), ("etcd-5",)):
        members.agree(*names)
    try:
        members.on()
        members.ready()
        assert len(members.clusters()) == 1
    finally:
        members.off()


def test_members_wait_for_a_missing_member_until_it_is_confirmed_to_be_empty(members: Members) -> None:
    members.on("control-1")
    members.waits("control-1", "control-2 does not answer; control-3 does not answer. Switch on more etcd machines")
    early = members.nodebake("control-1", "confirm-empty", "control-2", "control-3")
    assert early.returncode == 1 and "Switch on more etcd machines" in early.stderr
    members.on("control-2")
    command = members.waits("control-2", "sudo nodebake confirm-empty control-3").split()[1:]
    for wrong, why in (("control-1", "control-1 is on"), ("control-4", "control-4 is not an etcd member")):
        refused = members.nodebake("control-2", "confirm-empty", wrong)
        assert refused.returncode == 1 and why in refused.stderr
    assert members.nodebake("control-2", *command[1:]).returncode == 0
    members.ready("control-1", "control-2")
    members.ctl("control-1", "put key value")
    refused = members.nodebake("control-2", *command[1:])
    assert refused.returncode == 1 and "control-2 runs etcd" in refused.stderr
    members.on("control-3")
    members.ready("control-3")
    assert members.ctl("control-3", "get key") == "key\nvalue\n"
    assert len(members.clusters()) == 1


def test_two_members_that_lost_their_disks_get_the_data_of_the_third(members: Members) -> None:
    members.on()
    members.ready()
    members.ctl("control-1", "put key precious")
    assert "precious" in members.ctl("control-3", "get key")
    members.ctl("control-3", "put later value")  # etcd stores that a write was committed with the next write
    members.off()
    members.lose_disk("control-1", "control-2")
    members.on("control-1", "control-2")
    members.waits("control-1", "control-3 does not answer")
    members.on("control-3")
    assert_value(members, "precious")


def test_a_member_that_lost_its_disk_does_not_join_one_with_old_data(members: Members) -> None:
    """control-2 was switched off before control-3 first ran. So its old data says that control-3 is a new member."""
    members.agree(*PLANES)  # the state after a power failure before the start
    members.on("control-1", "control-2")
    members.ready("control-1", "control-2")
    members.off("control-2")
    members.on("control-3")
    members.ready("control-3")
    members.ctl("control-1", "put key precious")
    members.off()
    members.lose_disk("control-3")
    members.on("control-2", "control-3")
    members.waits("control-3", "only 1 of 3 members run")
    members.on("control-1")
    members.ready("control-1", "control-2")
    members.ready("control-3")
    assert members.ctl("control-3", "get key") == "key\nprecious\n"


def test_a_member_that_lost_its_disk_replaces_its_predecessor(running: Members) -> None:
    before = running.clusters()
    running.off("control-3")
    running.lose_disk("control-3")
    running.set_roster("control-3", installBy="2020-01-01T00:00:00Z")
    running.on("control-3")
    assert_value(running, "value")
    assert running.clusters() == before


def test_a_survivor_waits_for_a_silent_member_until_its_loss_is_confirmed(running: Members) -> None:
    running.off("control-2", "control-3")
    running.lose_disk("control-2")
    running.on("control-2")
    running.waits("control-2", "on control-1: sudo nodebake confirm-empty control-3")
    assert running.nodebake("control-1", "confirm-empty", "control-3").returncode == 0
    assert_value(running, "value", "control-1", "control-2")
    running.ctl("control-1", "put key later")
    running.on("control-3")  # it has old data after all
    assert_value(running, "later")


def test_the_newest_of_two_survivors_wins(tmp_path: Path, binaries: Path) -> None:
    nodes = tuple(samples.node(f"etcd-{number}", "etcd", 30 + number) for number in range(1, 6))
    cluster = replace(samples.external_etcd(), nodes=(*nodes, *samples.external_etcd().control_planes))
    members = Members(tmp_path, on_loopback(cluster), binaries)
    try:
        members.on()
        members.ready()
        members.off("etcd-1")
        members.ready("etcd-2")
        members.ctl("etcd-2", "put key newest")
        members.ctl("etcd-2", "put later value")
        members.off()
        members.lose_disk("etcd-3", "etcd-4", "etcd-5")
        members.on()
        assert_value(members, "newest")
    finally:
        members.off()


def test_one_member_becomes_three_and_one_again(members: Members) -> None:
    """The new members are a majority in their cluster file, and the first member does not know them."""
    alone = {"control-1": f"https://{members.machines['control-1'].node.address}:2380"}
    members.set_roster("control-1", members=alone)
    members.on("control-1")
    members.ready("control-1")
    members.ctl("control-1", "put key value")
    for name in PLANES[1:]:
        members.set_roster(name, generation=1)
        members.on(name)
    assert_value(members, "value")
    members.off("control-1")
    members.lose_disk("control-1")
    members.on("control-1")  # from its first ISO, by which it is the only member
    assert_value(members, "value")
    members.off("control-1")
    members.set_roster("control-1", generation=2)
    members.on("control-1")
    for name in PLANES[1:]:
        members.running[name].until(f"{name} was removed from the cluster file", 120)
    assert_value(members, "value", "control-1")


@pytest.mark.needs("age")
def test_a_backup_replaces_the_data_of_running_and_absent_members(running: Members, tmp_path: Path) -> None:
    backup = back_up(running, "control-2")
    content = backup.read_bytes()
    assert content.startswith(b"age-encryption.org/v1") and backup.stat().st_mode & 0o777 == 0o600
    running.ctl("control-1", "put key wrong")
    recipient = subprocess.run(["age-keygen"], capture_output=True, text=True).stderr.split()[-1]
    plain = subprocess.check_output(["age", "-d", "-i", tmp_path / "secrets/backup.key", backup])
    foreign = subprocess.check_output(["age", "-r", recipient], input=plain)
    for wrong in (b"", content[:-1], content[:-20] + bytes(20), content + b"x", foreign, plain):
        (tmp_path / "wrong").write_bytes(wrong)
        refused = running.nodebake("control-1", "restore", "--replace", str(tmp_path / "wrong"))
        assert refused.returncode == 1 and "damaged, or not a backup of this cluster" in refused.stderr
    refused = running.nodebake("control-1", "restore", str(backup))
    assert refused.returncode == 1 and "--replace" in refused.stderr
    assert_value(running, "wrong")
    assert running.nodebake("control-1", "restore", "--replace", str(backup)).returncode == 0
    assert_value(running, "value")
    before, after = (retention.parse_name(file.name) for file in (backup, back_up(running, "control-2")))
    assert before and after and before.cluster_id != after.cluster_id, "the names of backups show the restore"
    running.ctl("control-1", "put key wrong")
    running.off("control-1", "control-2")  # a majority of the cluster that is replaced
    assert "may have newer data" in running.nodebake("control-3", "restore", str(backup)).stderr
    assert running.nodebake("control-3", "restore", "--replace", str(backup)).returncode == 0
    running.on("control-1", "control-2")
    assert_value(running, "value")
    assert len(list(running.machines["control-2"].path("/var/lib/etcd").glob("before-*/snap/db"))) == 2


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
    objection = "worker-2 has been a node of this cluster. Restore a backup: sudo nodebake restore FILE"
    with subprocess.Popen(command, cwd=tmp_path) as kubelet, ExitStack() as stack:
        stack.callback(kubelet.kill)
        members.on()
        members.waits("control-1", objection)
    members.off()
    members.on()
    for name in PLANES:
        members.waits(name, objection)
    assert members.nodebake("control-3", "confirm-new").returncode == 0
    assert_value(members, "")


def test_no_cluster_begins_by_itself_after_install_by(members: Members) -> None:
    for name in PLANES:
        members.set_roster(name, installBy="2020-01-01T00:00:00Z")
    members.on()
    assert "confirm-new" in members.waits("control-1", "no member has data, but installBy has passed")
