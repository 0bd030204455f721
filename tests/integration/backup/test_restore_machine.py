"""`nodebake restore machine` with restic, the nodes' programs, the API server, the controllers and the scheduler."""

import os
import shutil
import socket
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import copy_to_node, downtime, machine_restores, restore
from nodebake.agent.backup_store import catalog, repository
from nodebake.agent.cli import restore_claim
from nodebake.agent.host.files import write_atomic
from nodebake.agent.kube.client import MERGE, Api
from nodebake.agent.kube.resources import NODES, VOLUMES
from nodebake.agent.restore import after_restore
from nodebake.agent.restore.machine import main, service, work
from nodebake.agent.status.cluster import applications
from nodebake.agent.volume_service import set_aside_expiry
from nodebake.agent.volumes import set_aside
from nodebake.agent.volumes.directory import Directory
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.types import Json
from tests.support.backup import machine_site, volume_nodes
from tests.support.backup.machine_site import SELECTED_NODE, Site, pod_spec, run
from tests.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.built, pytest.mark.long, pytest.mark.needs("root")]

COMMAND = "kubectl nodebake restore machine a"
ZONES = {"matchExpressions": [{"key": "zone", "operator": "NotIn", "values": ["b"]}]}
AVOIDS_B = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [ZONES]}}}
Capture = pytest.CaptureFixture[str]


@pytest.fixture(scope="module")
def running(binaries: Path, module_path: Path) -> Iterator[Site]:
    with machine_site.started(module_path, binaries) as site:
        yield site


@pytest.fixture
def site(running: Site, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """Only one test makes the backup that follows a restore."""
    for module in (main, main.application, restore_claim):
        monkeypatch.setattr(module, "after_restore", Mock())
    with machine_site.renewed(running, monkeypatch):
        yield running


def advice(site: Site) -> str:
    problems = applications.read(site.system, site.api, datetime.now(UTC)).problems
    return "\n".join(problem.text for problem in problems if "restore machine" in problem.text)


def kept(site: Site, node: str) -> list[str]:
    """Return the file of each piece of data that a node lists as set aside."""
    disk = site.disk(node)
    entries = set_aside_expiry.entries(disk)
    return [(Directory(disk, entry.volume).work / entry.name / "file").read_text() for entry in entries]


@contextmanager
def killed_in(owner: object, function: str) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(owner, function, Mock(side_effect=KeyboardInterrupt))
        yield


def test_a_dead_machines_applications_run_elsewhere_and_the_machine_returns_without_harm(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    api = site.api
    site.claim("db", "a", is_saved=False)
    site.claim("wal", "a", is_saved=False)
    site.save("db", "wal")
    uid = site.manifest("db")["spec"]["claimRef"]["uid"]
    site.start("db", "db", "wal", affinity=AVOIDS_B)
    site.wait_for_pod("db-0", "a", "newest")
    assert not advice(site)
    site.power_off("a")
    assert f"If it will not return soon, power it off, and run: {COMMAND}" in advice(site)

    with pytest.raises(AgentError, match="not confirmed"):
        run("machine", "a", "--yes", answers="y y")
    plan = capsys.readouterr().out
    assert (
        "which is dead" in plan and f"claim {site.namespace}/db: on c, gets the copy" in plan and "its age is" in plan
    )
    assert not service.is_out(api.call("GET", f"{NODES}/a")) and site.volume("db").node == "a"

    with monkeypatch.context() as patch:
        patch.setattr(main, "after_restore", after_restore.after_restore)
        run("machine", "a", answers="a")
    site.wait_for_pod("db-0", "c", "saved")
    assert site.volume("wal").node == "c" and site.manifest("db")["metadata"]["annotations"][SELECTED_NODE] == "c"
    with catalog.opened(site.system) as found:
        copies = [copy for copy in found.copies if copy.name == f"{site.namespace}/db"]
    assert [(copy.node, copy.uid) for copy in copies] == [("a", uid), ("c", uid)]
    assert after_restore.uploads.upload.called and not advice(site)
    run("machine", "a")  # nothing is left to ask

    site.power_on("a", has_rebooted=False)
    with pytest.raises(AgentError, match="has not restarted"):
        run("machine", "a", "--yes")
    site.power_on("a")
    assert "a is back" in advice(site) and service.is_out(api.call("GET", f"{NODES}/a"))
    run("machine", "a", "--yes")
    assert not site.taints("a") and not advice(site) and not machine_restores.read(api)
    assert kept(site, "a") == ["newest", "newest"] and not site.directory("db", "a").exists()
    site.wait_for_pod("db-0", "c", "saved")

    [entry] = [entry for entry in set_aside_expiry.entries(site.disk("a")) if entry.claim.endswith("/db")]
    assert f"kubectl nodebake restore {site.namespace}/db --copy {entry.name}" in capsys.readouterr().out
    set_aside.free(site.disk("a"), entry)


def test_a_pod_with_a_network_volume_is_released_even_without_the_backup_disk(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    source = {"csi": {"driver": "disk.example", "volumeHandle": "remote"}, "capacity": {"storage": "1Gi"}}
    site.api.call("POST", VOLUMES, {"metadata": {"name": "remote"}, "spec": spec | source})
    spec |= {"volumeName": "remote", "resources": {"requests": {"storage": "1Gi"}}}
    site.api.call("POST", site.path("persistentvolumeclaims"), {"metadata": {"name": "remote"}, "spec": spec})
    site.api.call("PATCH", f"{NODES}/a", {"metadata": {"labels": {"disk": "yes"}}}, kind=MERGE)
    site.start("remote", "remote", nodeSelector={"disk": "yes"})
    site.wait_for_pod("remote-0", "a", None)
    site.api.call("PATCH", f"{NODES}/b", {"metadata": {"labels": {"disk": "yes"}}}, kind=MERGE)
    site.claim("db", "a", is_saved=False)
    site.power_off("a")
    monkeypatch.setattr(catalog, "opened", Mock(side_effect=AgentError("the backup disk is not attached")))
    with pytest.raises(AgentError, match=f"not complete without {site.namespace}/db"):
        run("machine", "a", "--empty", answers="a")
    assert "move that disk" in capsys.readouterr().out and site.volume("db").node == "a"
    site.wait_for_pod("remote-0", "b", None)


def test_a_machine_with_a_sign_of_life_is_not_dead(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UsageError, match="no Node z"):
        run("machine", "z")
    site.claim("db", "a")
    site.power_off("a")
    leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
    renewal = {"renewTime": f"{datetime.now(UTC):%FT%T.%fZ}"}
    site.api.call("POST", leases, {"metadata": {"name": "a"}, "spec": renewal})
    with pytest.raises(AgentError, match="its kubelet has reported"):
        run("machine", "a", answers="a")
    site.api.call("DELETE", f"{leases}/a")

    with socket.create_server(("127.0.0.1", 0)) as kubelet:
        monkeypatch.setattr(service, "KUBELET_PORT", kubelet.getsockname()[1])
        addresses = [{"type": "InternalIP", "address": "127.0.0.1"}]
        site.api.call("PATCH", f"{NODES}/a/status", {"status": {"addresses": addresses}}, kind=MERGE)
        with pytest.raises(AgentError, match=r"its address 127\.0\.0\.1 answers"):
            run("machine", "a", answers="a")
        site.api.call("PATCH", f"{NODES}/a/status", {"status": {"addresses": None}}, kind=MERGE)

    def deliver_while_it_returns(*arguments: object) -> object:
        site.power_on("a")
        return deliver(*arguments)

    deliver = copy_to_node.deliver
    monkeypatch.setattr(copy_to_node, "deliver", deliver_while_it_returns)
    with pytest.raises(AgentError, match="not complete"):
        run("machine", "a", answers="a")
    run("machine", "a", "--yes")
    site.start("db", "db")
    site.wait_for_pod("db-0", "a", "newest")
    assert not kept(site, "a") and kept(site, "b") == ["saved"]


def test_an_interrupted_run_finishes_and_an_old_directory_is_not_taken_for_data(site: Site) -> None:
    site.claim("db", "a")
    site.start("db", "db", tolerations=[{"operator": "Exists"}])
    site.wait_for_pod("db-0", "a", "newest")
    write_atomic(site.directory("db", "b") / "file", "from an earlier stay")
    name = site.volume("db").name
    site.power_off("a")
    with killed_in(copy_to_node, "deliver"):
        run("machine", "a", answers="a")
    assert site.volume("db").node == "a" and COMMAND in advice(site)

    def kill_before_the_creation(api: object, method: str, *arguments: object, **options: object) -> bool:
        if method == "POST":
            raise KeyboardInterrupt
        return try_call(api, method, *arguments, **options)

    try_call = work.try_call
    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(work, "try_call", kill_before_the_creation)
        run("machine", "a", answers="a")
    assert not site.stand.found(f"{VOLUMES}/{name}") and f"is not finished. To finish it: {COMMAND}" in advice(site)
    claim = site.path("persistentvolumeclaims", "db")
    eventually(lambda: site.api.call("GET", claim)["status"]["phase"] == "Lost", "the claim has no volume")

    run("machine", "a")
    site.wait_for_pod("db-0", "b", "saved")
    assert kept(site, "b") == ["from an earlier stay"]


def test_a_backup_commands_directory_does_not_join_an_old_directory(site: Site, capsys: Capture) -> None:
    site.claim("db", "a", is_saved=False)
    annotations = {"nodebake.local/backup-command": f"tar -c -C {site.directory('db')} ."}
    annotations["nodebake.local/backup-path"] = "/db/part"
    metadata = {"name": "db", "labels": {"app": "db"}, "annotations": annotations}
    site.api.call("POST", site.path("pods"), {"metadata": metadata, "spec": pod_spec("db")})
    site.wait_for_pod("db", "a", "saved")
    site.api.call("PATCH", site.path("pods", "db", "status"), {"status": volume_nodes.running()}, kind=MERGE)
    site.save("db")
    write_atomic(site.directory("db", "b") / "file", "from an earlier stay")
    site.power_off("a")
    run("machine", "a", answers="a")
    assert "it has only the directory part" in capsys.readouterr().out
    assert not (site.directory("db") / "file").exists()
    assert (site.directory("db") / "part/file").read_text() == "saved"
    assert kept(site, "b") == ["from an earlier stay"]


def test_without_a_copy_nothing_is_replaced(site: Site, capsys: Capture) -> None:
    site.claim("db", "a")
    site.claim("cache", "a", is_saved=False)
    site.start("db", "db", "cache")
    site.wait_for_pod("db-0", "a", "saved")
    site.power_off("a")
    site.api.call("DELETE", f"{NODES}/a")  # as `admit` does
    assert COMMAND in advice(site)
    with pytest.raises(AgentError, match="not complete without"):
        run("machine", "a", answers="a")
    plan = capsys.readouterr().out
    assert "cache: STAYS AS IT IS: it has no readable copy" in plan and "db: STAYS AS IT IS: its pods also need" in plan
    assert site.volume("db").node == site.volume("cache").node == "a" and not list(site.disk("b").root.glob("srv/*/*"))
    run("machine", "a", "--without", f"{site.namespace}/cache", "--without", f"{site.namespace}/db")

    run("machine", "a", "--empty", answers="a")
    site.wait_for_pod("db-0", "b", "nothing")
    assert (site.directory("db") / "file").read_text() == "saved"


def test_a_replica_is_left_alone_but_an_only_instance_gets_its_copy(site: Site, capsys: Capture) -> None:
    owners = {}
    for name in ("pair", "solo"):  # the garbage collector leaves an object alone if it does not know the owner's kind
        owner = {"apiVersion": "db.example/v1", "kind": "Cluster", "name": name, "uid": str(uuid.uuid4())}
        owners[name] = [owner | {"controller": True}]
    instances = {"pair-1": "a", "pair-2": "b", "solo-1": "a"}
    for name, node in instances.items():
        site.claim(name, node, is_saved=False, ownerReferences=owners[name[:4]])
        metadata = {"name": name, "labels": {"app": name}, "ownerReferences": owners[name[:4]]}
        site.api.call("POST", site.path("pods"), {"metadata": metadata, "spec": pod_spec(name)})
    site.claim("data-set-0", "a", is_saved=False)
    site.claim("data-set-1", "b", is_saved=False)
    site.save(*instances, "data-set-0", "data-set-1")
    site.start("set", own="data", replicas=2)
    site.wait_for_pod("set-1", "b", "newest")
    site.power_off("a")

    with pytest.raises(AgentError, match="data from different times"):
        run("machine", "a", "--yes", answers="n a")
    plan = capsys.readouterr().out
    assert "the pod pair-2 of the Cluster pair has newer data" in plan and "delete pvc/pair-1 pod/pair-1" in plan
    assert "the pod set-1 of the StatefulSet set has newer data" in plan
    assert "solo-1 will be BEHIND" in plan and "The whole namespace cannot go back" in plan
    with pytest.raises(AgentError, match=r"not complete without \w+/data-set-0, \w+/pair-1\."):
        run("machine", "a", answers="y a")
    assert site.volume("pair-1").node == site.volume("data-set-0").node == "a"
    assert site.volume("solo-1").node != "a" and (site.directory("solo-1") / "file").read_text() == "saved"

    with catalog.opened(site.system) as found:
        copy = repository.last_good(found.copies, f"{site.namespace}/data-set-0")
    run("machine", "a", "--copy", copy.id, "--without", f"{site.namespace}/pair-1", answers="y a")
    site.wait_for_pod("set-0", site.volume("data-set-0").node, "saved")


def test_no_pod_reads_a_mix_if_the_whole_namespace_goes_back(site: Site, capsys: Capture) -> None:
    for name, node in {"db": "a", "files": "b"}.items():
        site.claim(name, node, is_saved=False)
    site.save("db", "files")
    site.start("db", "db", affinity=AVOIDS_B)
    site.start("files", "files")
    site.wait_for_pod("files-0", "b", "newest")
    site.power_off("a")
    with pytest.raises(AgentError, match="data from different times"):
        run("machine", "a", "--yes", answers="n n a")
    with pytest.raises(AgentError, match="not complete without"):
        run("machine", "a", answers="y a n")
    assert site.volume("db").node == "c" and not site.directory("db").exists()
    capsys.readouterr()
    with pytest.raises(AgentError, match=f"not complete without {site.namespace}/db"):
        run("machine", "a")
    run(*capsys.readouterr().out.partition("still needs: kubectl nodebake restore")[2].split(), "--yes")
    site.wait_for_pod("db-0", "c", "saved")
    site.wait_for_pod("files-0", "b", "saved")
    run("machine", "a")

    site.save("db", "files")
    shutil.rmtree(site.directory("db"))
    run("machine", "c", "--yes", answers="y")
    assert [(site.directory(name) / "file").read_text() for name in ("db", "files")] == ["saved", "saved"]


def test_a_machine_with_an_empty_disk_gets_all_its_claims_in_place(site: Site, capsys: Capture) -> None:
    for name in ("one", "two"):
        site.claim(name, "a", is_saved=False)
    site.save("one", "two")
    shutil.rmtree(site.disk("a").path("/srv/claims"))
    for name in ("one", "two"):
        site.start(name, name)

    def replace_only_one(api: Api, claim: Json, source: restore.Source) -> list[str]:
        if claim["metadata"]["name"] == "two":
            raise KeyboardInterrupt
        return replace(api, claim, source)

    replace = restore.replace
    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(restore, "replace", replace_only_one)
        run("machine", "a", "--yes")
    with killed_in(downtime, "end"):
        run("machine", "a", "--yes")
    assert "which has lost data" in capsys.readouterr().out and COMMAND in advice(site)
    assert not site.directory("one").exists()

    run("machine", "a", "--yes")
    for name in ("one", "two"):
        site.wait_for_pod(f"{name}-0", "a", "saved")
    assert not advice(site) and not downtime.unfinished(site.api)
    with pytest.raises(AgentError, match="not confirmed"):  # a script that runs once more must not move the volumes
        run("machine", "a", "--yes")
    assert "which is alive" in capsys.readouterr().out


def start_writer(site: Site) -> None:
    site.claim("db", "a", is_saved=False, annotations={"nodebake.local/backup": "false"})
    site.start("db", "db", writes=True)
    site.wait_for_pod("db-0", "a", "saved")
    wait_for_writes(site)


def wait_for_writes(site: Site) -> None:
    count = len(site.acknowledged["db-0"])
    eventually(lambda: len(site.acknowledged["db-0"]) > count + 1, "the pod writes")


def assert_all_writes_on(site: Site, node: str) -> None:
    site.wait_for_pod("db-0", node, "saved")
    wait_for_writes(site)
    acknowledged = list(site.acknowledged["db-0"])
    assert (site.directory("db") / "log").read_text().split()[: len(acknowledged)] == acknowledged


def test_a_living_machines_volume_moves_with_every_write(site: Site, capsys: Capture) -> None:
    site.acknowledged.clear()
    start_writer(site)
    source = site.directory("db")
    (source / "link").symlink_to("/nowhere")
    (source / "hard").hardlink_to(source / "file")
    (source / os.fsdecode(b"\xff")).mkdir(mode=0o700)
    os.chown(source / "file", 999, 998)
    os.mkfifo(source / "pipe")
    run("machine", "a", answers="move")
    assert_all_writes_on(site, "b")
    output = capsys.readouterr().out
    assert "which is alive" in output and "db: moves to b" in output and "left out: ./pipe" in output
    assert (site.directory("db") / "hard").stat().st_uid == 999
    assert kept(site, "a") == ["saved"] and not source.exists()
    assert site.api.call("GET", f"{NODES}/a")["spec"]["unschedulable"]
    assert not advice(site) and not downtime.unfinished(site.api) and not machine_restores.read(site.api)


def test_a_move_that_fails_or_is_cancelled_loses_no_write(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    def deliver_with_a_fault(*arguments: object) -> object:
        result = deliver(*arguments)
        (site.directory("db", "b") / "file").write_text("sAved")
        return result

    site.acknowledged.clear()
    start_writer(site)
    deliver = copy_to_node.deliver
    with pytest.MonkeyPatch.context() as patch, pytest.raises(AgentError, match="not complete"):
        patch.setattr(copy_to_node, "deliver", deliver_with_a_fault)
        run("machine", "a", answers="move")
    assert "the files on b differ" in caplog.text
    assert_all_writes_on(site, "a")

    with killed_in(copy_to_node, "deliver"):
        run("machine", "a", answers="move")
    run("machine", "a", "--without", f"{site.namespace}/db")
    assert_all_writes_on(site, "a")

    with killed_in(work.Work, "switch_volumes"):
        run("machine", "a", answers="move")
    run(f"{site.namespace}/db", "--cancel", "--yes")
    assert_all_writes_on(site, "a")

    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(downtime, "end", Mock(side_effect=[None, None, KeyboardInterrupt]))
        run("machine", "a", answers="move")
    run("machine", "a")
    assert_all_writes_on(site, "b")
    assert not advice(site)


def test_a_move_is_not_complete_if_the_machine_has_got_another_claim(site: Site) -> None:
    def deliver_beside_the_provisioner(*arguments: object) -> object:
        site.claim("late", "a", is_saved=False)
        return deliver(*arguments)

    site.claim("db", "a", is_saved=False)
    deliver = copy_to_node.deliver
    with pytest.MonkeyPatch.context() as patch, pytest.raises(AgentError, match=r"not complete without \w+/late"):
        patch.setattr(copy_to_node, "deliver", deliver_beside_the_provisioner)
        run("machine", "a", answers="move")
    run("machine", "a", answers="move")
    assert site.volume("late").node != "a"


def test_the_earlier_of_two_runs_ends_before_it_replaces_a_volume(site: Site) -> None:
    def deliver_beside_another_run(*arguments: object) -> object:
        result = deliver(*arguments)
        with killed_in(copy_to_node, "deliver"):
            run("machine", "a", answers="a")
        return result

    site.claim("db", "a")
    site.power_off("a")
    deliver = copy_to_node.deliver
    with pytest.MonkeyPatch.context() as patch, pytest.raises(AgentError, match="another run"):
        patch.setattr(copy_to_node, "deliver", deliver_beside_another_run)
        run("machine", "a", answers="a")
    assert site.volume("db").node == "a"
