"""Copy claims with the payload's restic and a real API server, to a mounted path and to SeaweedFS.

There is no kubelet. The node's program and an application's command run on this host.
"""

import json
import multiprocessing
import os
import re
import shutil
import signal
import subprocess
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import choice, copy_from_node, save
from nodebake.agent.backup.object_collector import Collector
from nodebake.agent.backup.restore_point import Outcome, Saver
from nodebake.agent.backup_store import (
    bound_claims,
    catalog,
    lease,
    objects,
    repository,
    retention,
    session,
    target_status,
)
from nodebake.agent.backup_store.target_status import TargetStatus
from nodebake.agent.cli import copies as commands
from nodebake.agent.cli import start_over
from nodebake.agent.etcd import backup_target, backups, database, uploads
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.kube.client import MERGE
from nodebake.agent.kube.resources import VOLUMES
from nodebake.agent.metrics import copies as metrics
from nodebake.agent.metrics.gauges import exposition
from nodebake.agent.restore import after_restore, bundles
from nodebake.agent.status.cluster import copies as status
from nodebake.agent.status.cluster import recreated_claims
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.exit_codes import ExitCode
from tests.lab.harness.outside import Host
from tests.support import samples
from tests.support.backup import backup_programs, s3, volume_nodes
from tests.support.backup.copy_site import Site, mounted
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.machines.layout import on_loopback
from tests.support.manual import runbook
from tests.support.updates.generations import target_after

pytestmark = [pytest.mark.built, pytest.mark.needs("root", "ip", "nft", "age")]
long = pytest.mark.long

ENDLESS = "sh -c 'truncate -s 1T {0}/big; tar -C {0} -c big | head -c 512; exec cat /dev/urandom'"


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def choose(site: Site, copy_id: str = "", system: System | None = None) -> str:
    """Return the ID of the copy that a restore of shop/files takes."""
    with ExitStack() as stack:
        return choice.at_target(
            system or site.system, TargetStatus.read(site.plane.admin), "shop/files", copy_id, stack
        ).id


def changed(site: Site, name: str = "shop/files", size: int = 100_000) -> repository.Copy:
    """Give a claim new data, and copy it."""
    site.system.path(f"/volumes/{name}/data").write_bytes(os.urandom(size))
    return site.save(name)


@contextmanager
def detached(site: Site) -> Iterator[None]:
    """Take the disk away, and attach it again afterwards."""
    mount = site.folder / "mount"
    away = site.folder / f"away-{uuid.uuid4().hex[:4]}"
    away.mkdir()
    run("mount", "--bind", "--make-private", mount, away)
    run("umount", mount)
    try:
        yield
    finally:
        run("mount", "--bind", away, mount)
        run("umount", away)


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.fixture(scope="module")
def plane(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("copies"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin) and bool(stand.found("/api/v1/namespaces/default")), "ready")
        yield stand


@pytest.fixture(scope="module")
def bucket(module_path: Path) -> Iterator[tuple[s3.Server, list[str]]]:
    with closing(Host()) as host, closing(s3.Server(module_path / "server", "127.0.0.1", host.command())) as server:
        yield server, host.command("env", f"SSL_CERT_FILE={server.ca}")


@pytest.fixture
def disk_site(plane: Stand, programs: dict[str, str], tmp_path: Path, monkeypatch) -> Iterator[Site]:
    with mounted(tmp_path / "mount") as target:
        yield Site(plane, tmp_path, programs, target, monkeypatch)


@pytest.fixture
def bucket_site(plane: Stand, programs: dict[str, str], bucket, tmp_path: Path, monkeypatch) -> Site:
    server, prefix = bucket
    (tmp_path / "password").write_text(s3.PASSWORD)
    target = BackupTarget(None, server.url, "us-east-1", s3.USER, tmp_path / "password")
    return Site(plane, tmp_path, programs, target, monkeypatch, server, prefix)


@pytest.fixture(params=["disk", "bucket"])
def site(request: pytest.FixtureRequest) -> Site:
    return request.getfixturevalue(f"{request.param}_site")


def test_a_run_saves_a_namespace_as_one_restore_point_that_plain_programs_can_read(disk_site: Site) -> None:
    site = disk_site
    site.claim("shop/database", "tar -C {} -c .", is_local=False)
    directory = site.claim("shop/files")
    site.claim("shop/remote", is_local=False)
    site.claim("shop/scratch")
    opt_out = {"metadata": {"annotations": {claims.ENABLED: "false"}}}
    site.plane.admin.call("PATCH", "/api/v1/namespaces/shop/persistentvolumeclaims/scratch", opt_out, kind=MERGE)
    [warning] = status.state(System(site.folder / "without-target")).warnings
    assert "no backup covers shop/database, shop/files, shop/remote: the cluster has no backup target" in warning

    assert site.scheduled_run() == {"shop/database": "", "shop/files": ""}
    assert list(save.save_due(site.system)) == []
    application, files = site.copies()
    assert (application.directory, files.directory, files.node) == ("in, here", "", "worker-1")
    line, [warning], problems = status.state(site.system)
    assert (line, problems) == ("2 of 2 claims have a copy", [])
    assert warning.startswith("no backup covers shop/remote: the volume is not a local file system")
    text = exposition(metrics.samples(site.system))
    assert f'copy_timestamp_seconds{{claim="shop/files"}} {int(files.time.timestamp())}' in text
    assert "nodebake_unprotected_claims 1" in text

    [point] = [point for point in site.index().moments if point.namespace == "shop"]
    assert point.is_whole and [entry.claim for entry in point.entries] == ["shop/database", "shop/files"]
    with backup_target.attached(site.system) as target:
        saved = objects.load(target, point.objects).items
    assert ("PersistentVolumeClaim", "files") in [(item["kind"], item["metadata"]["name"]) for item in saved]

    page = runbook.section("read-the-copies-without-nodebake")
    script = "".join(re.findall(r"```sh\n((?:age|export) .*?)```", page, re.DOTALL))
    script = script.replace("/mnt/backups/CLUSTER", str(site.top)).replace("CLAIM-UID", files.uid)
    environment = {"PATH": f"{site.system.path(str(paths.PROGRAMS))}:/usr/bin:/bin", "HOME": str(site.folder)}
    keys = site.system.path(paths.ETCD_BACKUP_KEY).parent
    assert files.snapshot in subprocess.check_output(["sh", "-ec", script], cwd=keys, env=environment, text=True)
    assert (keys / "DIRECTORY/data").read_bytes() == (directory / "data").read_bytes()


def test_a_restore_point_has_all_objects_that_are_older_than_its_time(disk_site: Site, monkeypatch) -> None:
    def save_and_create(*arguments):
        if not created:
            limits = "/api/v1/namespaces/second/limitranges"
            cleanup.callback(disk_site.plane.admin.call, "DELETE", limits)
            disk_site.plane.admin.call("POST", limits, {"metadata": {"name": "first-of-its-kind"}})
            created.append(time.time())
        return save_objects(*arguments)

    created = []
    save_objects = objects.save
    for name in ("first/data", "second/data"):
        disk_site.claim(name)
    monkeypatch.setattr(save, "_SLOTS", 1)
    monkeypatch.setattr(objects, "save", save_and_create)
    with ExitStack() as cleanup:
        list(save.save(disk_site.system, ["first/data", "second/data"]))
    [point] = [point for point in disk_site.index().moments if point.namespace == "second"]
    with backup_target.attached(disk_site.system) as target:
        kinds = {item["kind"] for item in objects.load(target, point.objects).items}
    assert "LimitRange" in kinds or point.time < created[0]


def test_each_of_two_disks_gets_everything_and_status_speaks_of_the_attached_one(disk_site: Site) -> None:
    site = disk_site
    directory = site.claim("shop/files")
    first = site.save("shop/files")
    with detached(site):
        assert "is not mounted" in site.fail("shop/files") and "is not mounted" in site.warnings()
        assert list((site.folder / "mount").iterdir()) == []
        with mounted(site.folder / "mount"):
            site.claim("shop/later")
            (directory / "data").write_text("newer")
            assert site.scheduled_run() == {"shop/files": "", "shop/later": ""}
            assert [site.content(copy) for copy in site.copies() if copy.name == "shop/files"] == [b"newer"]
            assert site.warnings().startswith("the backup target was empty on")

    with pytest.raises(AgentError, match=f"may be on another backup disk.*add: --copy {first.id}"):
        choose(site)
    site.let_pass(0)
    assert status.state(site.system) == ("1 of 2 claims have a copy; none yet: shop/later", [], [])
    assert site.scheduled_run() == {"shop/files": "", "shop/later": ""}
    assert site.content(next(copy for copy in site.copies() if copy.id == choose(site))) == b"newer"


@long
def test_the_commands_print_each_outcome_and_fail_with_any(disk_site: Site, monkeypatch, capsys) -> None:
    monkeypatch.setattr(commands, "System", lambda: disk_site.system)
    monkeypatch.setattr(commands, "_save_images", lambda _: None)
    disk_site.claim("shop/broken", "false")
    disk_site.claim("shop/files")
    disk_site.claim("shop/remote", is_local=False)
    with pytest.raises(UsageError, match="no such claim"):
        commands.save_claims(["files"], due=False)
    assert commands.save_claims(["shop/remote"], due=False) == ExitCode.FAILURE
    assert commands.save_claims([], due=False) == ExitCode.FAILURE
    output = capsys.readouterr().out
    assert "cannot copy shop/broken: the command has failed: exit code 1. No earlier copy is known" in output
    assert "shop/remote: not copied: the volume is not" in output and "shop/files: copy " in output
    assert "shop: objects saved" in output
    assert commands.save_claims(["shop/files"], due=False) == ExitCode.OK
    commands.list_backups()
    commands.check()
    *_, heading, first, second, verdict = capsys.readouterr().out.splitlines()
    assert heading == "copies of shop/files" and verdict.endswith("is intact.")
    assert [line.split()[0] for line in (first, second)] == [copy.id for copy in disk_site.copies()]


@long
def test_a_namespace_chooses_its_interval(disk_site: Site) -> None:
    site = disk_site
    site.claim("blog/files")
    site.claim("shop/files")
    site.annotate("shop", {claims.INTERVAL: "15m"})
    site.annotate("blog", {claims.INTERVAL: "often"})
    assert len(site.scheduled_run()) == 2
    assert f"blog: the annotation {claims.INTERVAL} of its namespace is not" in site.warnings()
    assert 'copy_max_age_seconds{claim="shop/files"} 2700' in exposition(metrics.samples(site.system))
    site.let_pass(0.25)
    assert site.scheduled_run() == {"shop/files": ""}
    site.annotate("blog", {claims.INTERVAL: None})
    site.let_pass(5.75)
    assert len(site.scheduled_run()) == 2 and site.warnings() == ""


@long
def test_claims_and_then_etcd_are_saved_after_an_update(disk_site: Site, monkeypatch) -> None:
    system = disk_site.system
    pairs = []
    monkeypatch.setattr(commands, "_save_images", Mock())
    monkeypatch.setattr(uploads, "complete_pair", lambda _, plan, further: pairs.append((plan, disk_site.copies())))
    disk_site.claim("shop/files")
    disk_site.outcome("shop/files", before=2)
    running = replace(target_after("2"), is_finished=False)
    generations.remember_target(system, running)
    commands._save_due(system)
    generations.remember_target(system, replace(running, is_finished=True))
    commands._save_due(system)
    commands._save_due(system)
    facts = [(bool(plan), [copy.before for copy in copies]) for plan, copies in pairs]
    assert facts == [(False, [2]), (True, [2, None]), (True, [2, None])]


@long
def test_an_inconsistent_copy_is_a_problem_and_is_never_chosen_unasked(disk_site: Site) -> None:
    site = disk_site
    directory = site.claim("shop/files")
    good = site.save("shop/files")
    has_ended = threading.Event()

    def write() -> None:  # no pause can stop a writer outside the containers
        while not has_ended.wait(0.001):
            (directory / "data").write_bytes(os.urandom(100))

    prelude = "from nodebake.agent.volume_service import headroom; headroom.is_short = lambda *_: True"
    volume_nodes.install(site.monkeypatch, site.system.root, site.programs, prelude=prelude)
    with ThreadPoolExecutor() as pool:
        pool.submit(write)
        try:
            outcome = site.outcome("shop/files")
        finally:
            has_ended.set()
    assert outcome.copy and not outcome.copy.is_consistent and "backup command" in outcome.problem
    [problem] = status.state(site.system).problems
    assert problem.startswith("the last copy of shop/files is not consistent") and "backup command" in problem
    with pytest.raises(AgentError, match=f"(?s)not consistent.*--copy {outcome.copy.id}.*--copy {good.id}"):
        choose(site)
    assert choose(site, outcome.copy.id) == outcome.copy.id
    assert site.save("shop/files").id == choose(site) and status.state(site.system).problems == []


@long
def test_forged_snapshots_are_neither_restored_nor_kept(disk_site: Site) -> None:
    site = disk_site
    directory = site.claim("shop/files")
    first = site.save("shop/files")
    (directory / "data").write_text("forged")
    site.restic(first, "backup", "--tag=claim=shop/files", "--time=2099-01-01 00:00:00", str(directory))
    (site.top / first.repository.name / "snapshots" / ("f" * 64)).write_text("no snapshot")
    assert site.copies() == [first]
    assert save.check(site.system) == []
    assert [snapshot["id"] for snapshot in json.loads(site.restic(first, "snapshots", "--json"))] == [first.snapshot]


@long
def test_a_node_gains_nothing_by_forging_the_first_snapshot(disk_site: Site) -> None:
    site = disk_site
    directory = site.claim("evil/files", "false")
    site.claim("shop/files")
    good = site.save("shop/files")
    site.fail("evil/files")
    [name] = site.index().awaited
    forged = replace(good, repository=repository.Key(site.key.strip()).of_claim(Mock(), name.partition("/")[2]))
    site.restic(forged, "backup", "--tag=claim=shop/files", "--time=0000-01-01 00:00:00", str(directory))
    assert site.copies() == [good] and choose(site) == good.id
    site.delete(*site.sizes("index/*"))
    assert [copy.time.year for copy in site.copies()] == [1970, good.time.year]


@long
def test_a_process_that_has_lost_its_turn_changes_nothing(disk_site: Site, monkeypatch) -> None:
    monkeypatch.setattr(lease, "_TAKEOVER_S", 2)
    monkeypatch.setattr(lease, "_RENEWAL_S", 600)  # as if the API server were out of reach
    with session.writing(disk_site.system) as first, session.writing(disk_site.system) as second:
        with pytest.raises(lease.TakenError, match="taken over"):
            first.contents.change(lambda index: index)
        second.contents.change(lambda index: index)


@long
def test_a_deleted_claim_that_nothing_can_open_does_not_keep_others_from_expiring(disk_site: Site) -> None:
    site = disk_site
    site.claim("shop/deleted")
    site.claim("shop/files")
    deleted = site.save("shop/deleted")
    for _ in range(9):
        site.save("shop/files")
    site.plane.admin.call("PATCH", f"{VOLUMES}/shop.deleted", {"metadata": {"finalizers": None}}, kind=MERGE)
    site.plane.admin.call("DELETE", f"{VOLUMES}/shop.deleted")
    site.overwrite(f"{deleted.repository.name}/config")
    site.let_pass(49)
    assert site.scheduled_run() == {"shop/files": ""}
    assert "the backup of shop/deleted is damaged" in site.warnings()
    assert sum(copy.name == "shop/files" for copy in site.copies()) == 8 and site.copies()[0].id == deleted.id
    assert list(save.save_due(site.system)) == []


@long
def test_a_nearly_full_target_frees_itself_and_keeps_the_reserve(disk_site: Site) -> None:
    site = disk_site
    mount = site.folder / "mount"
    site.claim("shop/files")
    copies = [changed(site, size=20 << 20) for _ in range(10)]
    assert save.check(site.system) == [] and site.copies() == copies, "everything stays for 48 hours"
    site.let_pass(49)
    run("mount", "-o", f"remount,size={shutil.disk_usage(mount).used + (1 << 20)}", mount)
    site.system.path("/volumes/shop/files/data").write_text("small")
    assert "the backup target is full" in site.scheduled_run()["shop/files"]
    assert [copy.id for copy in site.copies()] == [copy.id for copy in copies[2:]]
    assert shutil.disk_usage(mount).free > 35 << 20


@long
def test_expired_copies_and_objects_leave_a_bucket(bucket_site: Site) -> None:
    site = bucket_site
    site.claim("shop/files")
    copies = []
    for number in range(9):
        site.annotate("shop", {"version": str(number)})
        copies.append(changed(site, size=2 << 20))
    site.let_pass(49)
    assert site.scheduled_run() == {"shop/files": ""}
    assert [copy.id for copy in site.copies()] == [copy.id for copy in (*copies[2:], copies[-1])]
    assert sum(site.sizes("claims-*/*/data/**").values()) < 15 << 20
    assert {f"objects/{point.objects}" for point in site.index().moments} == site.sizes("objects/*").keys()


@long
def test_a_check_prunes_only_the_repositories_that_may_have_unused_data(disk_site: Site) -> None:
    def is_pruned() -> bool:
        return any(" prune " in line for line in site.commands_of(lambda: problems.extend(save.check(site.system))))

    site = disk_site
    problems: list[str] = []
    directory = site.claim("shop/files", "sh -c 'tar -C {0} -c . && test ! -e {0}/fail'")
    first = site.save("shop/files")
    assert not is_pruned()

    (directory / "fail").touch()
    site.fail("shop/files")
    (directory / "fail").unlink()
    site.save("shop/files")
    assert is_pruned() and not is_pruned()

    site.restic(first, "backup", str(directory))  # as by a run that was killed before it wrote the index
    assert is_pruned() and not is_pruned()

    site.let_pass(8 * 24)
    assert is_pruned() and not is_pruned() and problems == []


@long
def test_an_unchanged_namespace_needs_one_run_of_rclone_and_damaged_objects_are_replaced(site: Site) -> None:
    def back_up() -> None:
        assert [outcome.describe() for outcome in save.save(site.system) if outcome.problem] == []

    for namespace in ("blog", "shop"):
        site.claim(f"{namespace}/files")
    back_up()
    files = {point.namespace: f"objects/{point.objects}" for point in site.index().moments}
    # The objects of kube-system change with each run, because they include the status of the target.
    assert sum("/rclone " in line for line in site.commands_of(back_up)) <= 7 + len(files) * 9 / 8
    assert len(site.sizes("index/*")) <= 10

    site.overwrite(files["blog"])
    site.delete(files["shop"])
    assert len(save.check(site.system)) == 2
    back_up()
    assert save.check(site.system) == []


@long
def test_a_repository_that_cannot_be_created_stops_only_its_own_claim(disk_site: Site, monkeypatch) -> None:
    site = disk_site
    for name in ("blog/files", "shop/broken", "shop/files", "wiki/files"):
        site.claim(name)
    [uid] = [claim.uid for claim in bound_claims.read(site.plane.admin, True) if claim.name == "shop/broken"]
    obstacle = site.top / repository.Key(site.key.strip()).of_claim(Mock(), uid).name
    write_atomic(obstacle, "not a directory")
    problems = site.scheduled_run()
    assert "restic init failed" in problems.pop("shop/broken") and list(problems.values()) == ["", "", ""]
    assert [name.partition("/")[2] for name in site.index().awaited] == [uid]
    obstacle.unlink()
    site.save("shop/broken")


@long
def test_a_missing_or_full_target_loses_nothing(site: Site) -> None:
    directory = site.claim("shop/files")
    first = site.save("shop/files")
    data = (directory / "data").read_bytes()
    (directory / "data").write_bytes(os.urandom(1 << 20))
    mount = site.folder / "mount"
    with ExitStack() as outage:
        if site.server:
            site.server.set_reachable(False)
            outage.callback(site.server.set_reachable, True)
        else:
            outage.enter_context(detached(site))
        reason = "connection refused" if site.server else "is not mounted"
        message = site.fail("shop/files")
        assert reason in message and f"The last good copy is {first.id}" in message and reason in site.warnings()
        assert "nodebake_repository_failed 1" in exposition(metrics.samples(site.system))

    with ExitStack() as shortage:
        if site.server:
            site.server.set_full(True)
            shortage.callback(site.server.set_full, False)
        else:
            run("mount", "-o", f"remount,size={shutil.disk_usage(mount).used}", mount)
            shortage.callback(run, "mount", "-o", "remount,size=4g", mount)
        assert ("cannot" if site.server else "the backup target is full") in site.fail("shop/files")
        assert "the last copy of shop/files has failed" in site.warnings()
        assert site.copies() == [first] and site.content(first) == data
    assert site.content(site.save("shop/files")) == (directory / "data").read_bytes()
    assert site.warnings() == "" and save.check(site.system) == []


@long
def test_a_killed_backup_leaves_no_copy_and_blocks_nothing(site: Site, monkeypatch, caplog) -> None:
    monkeypatch.setattr(lease, "_RENEWAL_S", 0.5)
    monkeypatch.setattr(lease, "_TAKEOVER_S", 5)
    script = "tar -C {0} -c data | head -c 3000000; test -e {0}/sent || {{ touch {0}/sent; exec sleep 60; }}"
    directory = site.claim("shop/slow", f"sh -c '{script}'")
    (directory / "data").write_bytes(os.urandom(2 << 20))

    def back_up() -> None:
        os.setsid()
        site.save("shop/slow")

    process = multiprocessing.get_context("fork").Process(target=back_up)
    process.start()
    try:
        eventually((directory / "sent").exists, "restic reads the archive")
        time.sleep(6)  # longer than a lease lasts without renewals
        with pytest.raises(lease.TakenError):
            site.scheduled_run()
        with monkeypatch.context() as patch:
            patch.setattr(lease, "_PATIENCE_S", 0)
            assert "control-1 is still working there" in site.fail("shop/slow")
        os.killpg(process.pid, signal.SIGKILL)
        process.join()
        assert site.copies() == []
        with caplog.at_level("INFO"):
            copy = site.save("shop/slow")
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    assert "waiting until control-1 has finished" in caplog.text
    assert save.check(site.system) == [] and site.copies() == [copy]


@long
def test_a_slow_namespace_stops_neither_other_namespaces_nor_a_command(disk_site: Site, monkeypatch) -> None:
    site = disk_site
    monkeypatch.setattr(save, "_LONG_S", 2)
    monkeypatch.setattr(save, "_RESCHEDULE_S", 1)
    monkeypatch.setattr(lease, "_RENEWAL_S", 0.5)
    for namespace in ("evil", "evil-too"):
        site.claim(f"{namespace}/silent", "sleep 600")
    site.claim("shop/files")
    with ThreadPoolExecutor() as pool:
        scheduled = pool.submit(site.scheduled_run)
        eventually(lambda: len(site.copies()) == 1, "the third namespace has its copy", 120)
        site.claim("blog/files")
        eventually(lambda: len(site.copies()) == 2, "a namespace that has become due has its copy", 120)
        site.save("shop/files")
        with pytest.raises(lease.TakenError, match="has given way"):
            scheduled.result()
    assert "has failed" not in site.warnings()


@long
def test_a_hostile_tenant_stops_only_its_own_copies(disk_site: Site) -> None:
    site = disk_site
    attacks = {
        "binary": ("head -c 100000 /dev/urandom", "not a complete tar archive"),
        "cut": ("sh -c 'tar -C {} -c . | head -c 50000'", "not a complete tar archive"),
        "endless": (ENDLESS, "larger than 60 MiB"),
        "escape": (r"""sh -c 'printf "\033[2J\nforged" >&2; exit 1'""", "has failed: ?[2J forged"),
        "late": ("sh -c 'tar -C {} -c .; exit 3'", "exit code 3"),
        "noisy": ("sh -c 'yes | head -c 1000000 >&2; exit 1'", "y y y"),
    }
    for name, (command, _) in attacks.items():
        site.claim(f"evil/{name}", command, limit="60Mi")
    site.claim("invalid/limit", limit="plenty")
    site.claim("shop/files")
    outcomes = {outcome.name: outcome for outcome in save.save(site.system) if isinstance(outcome, Outcome)}
    for name, (_, reason) in attacks.items():
        problem = outcomes[f"evil/{name}"].problem
        assert reason in problem and problem.isprintable() and len(problem) < 500
    assert "is not a size" in outcomes["invalid/limit"].problem
    assert site.copies() == [outcomes["shop/files"].copy]
    assert sum(site.sizes().values()) < 1 << 20
    assert "the last copy of evil/binary, evil/cut" in site.warnings()
    assert 'nodebake_claim_copy_failed{claim="evil/cut"} 1' in exposition(metrics.samples(site.system))


@long
def test_damage_is_repaired_and_only_unhealed_copies_become_inconsistent(site: Site) -> None:
    directory = site.claim("shop/files")
    site.claim("blog/files")
    lost = site.save("shop/files")
    healed = changed(site)
    intact = site.save("blog/files")
    first_pack, second_pack = [
        name for name, size in site.sizes(f"{lost.repository.name}/data/**").items() if size > 100_000
    ]
    site.overwrite(first_pack)
    site.delete(second_pack)  # as when restic has written it below an unmounted disk
    with pytest.raises(AgentError, match="restic dump failed"):
        site.content(healed)

    [problem] = save.check(site.system)

    salvaged, *others = site.copies()
    assert problem.startswith(f"shop/files: copy {salvaged.id}") and catalog.DAMAGED in problem
    assert (salvaged.time, salvaged.is_consistent) == (lost.time, False)
    assert others[:2] == [healed, intact] and site.content(healed) == (directory / "data").read_bytes()
    assert site.warnings() == "" and save.check(site.system) == []


@long
def test_the_scheduled_runs_repair_a_repository_by_themselves(disk_site: Site) -> None:
    site = disk_site
    directory = site.claim("shop/files")
    first = site.save("shop/files")
    site.delete(*site.sizes("claims-*/*/data/**"))
    site.let_pass(25)
    assert site.scheduled_run() == {"shop/files": ""}
    assert "the backup of shop/files is damaged" in site.warnings()
    assert site.scheduled_run() == {"shop/files": ""} and site.warnings() == ""
    assert site.content(site.copies()[-1]) == (directory / "data").read_bytes()
    assert site.scheduled_run() == {}

    site.overwrite(f"{first.repository.name}/config")
    (directory / "data").write_text("newer")
    site.fail("shop/files")
    assert site.content(site.save("shop/files")) == b"newer"
    assert len(site.sizes("claims-*/*.unreadable-*/config")) == 1 and "unreadable" in site.warnings()


@long
def test_a_damaged_or_lost_index_loses_no_copy(disk_site: Site) -> None:
    site = disk_site
    site.claim("shop/files")
    older = site.save("shop/files")
    newer = changed(site)
    site.overwrite(max(site.sizes("index/*")))
    with pytest.raises(AgentError, match=f"cannot be read.*add: --copy {older.id}"):
        choose(site)

    site.delete(*site.sizes("index/*"))
    assert [(copy.id, copy.is_consistent) for copy in site.copies()] == [(older.id, False), (newer.id, False)]
    assert site.scheduled_run() == {"shop/files": ""} and save.check(site.system) == []
    *recovered, newest = site.copies()
    assert [copy.id for copy in recovered] == [older.id, newer.id] and choose(site) == newest.id


@long
def test_an_empty_config_ends_no_copies_even_if_the_index_is_lost(disk_site: Site) -> None:
    site = disk_site
    directory = site.claim("shop/files")
    first = site.save("shop/files")
    (site.top / first.repository.name / "config").write_bytes(b"")
    site.delete(*site.sizes("index/*"))
    site.fail("shop/files")
    assert site.content(site.save("shop/files")) == (directory / "data").read_bytes()
    assert "unreadable" in site.warnings()


@long
def test_a_stateful_set_that_scales_down_and_up_is_copied_and_is_no_problem(disk_site: Site) -> None:
    site = disk_site
    api = site.plane.admin
    sets = "/apis/apps/v1/namespaces/shop/statefulsets"
    claim = "/api/v1/namespaces/shop/persistentvolumeclaims/data-db-1"
    site.claim("shop/data-db-1")
    labels = {"app": "db"}
    storage = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    spec = {
        "replicas": 2,
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "db", "image": "none"}]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": storage}],
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
    }
    api.call("POST", sets, {"metadata": {"name": "db"}, "spec": spec})
    api.call("PATCH", f"{sets}/db/scale", {"spec": {"replicas": 1}}, kind=MERGE)
    # No controller runs, so the test does its work.
    owner = {"apiVersion": "v1", "kind": "Pod", "name": "db-1", "uid": "1", "controller": True}
    api.call("PATCH", claim, {"metadata": {"ownerReferences": [owner]}}, kind=MERGE)
    site.save("shop/data-db-1")
    for path in (claim, f"{VOLUMES}/shop.data-db-1"):
        api.call("PATCH", path, {"metadata": {"finalizers": None}}, kind=MERGE)
        api.call("DELETE", path)
    site.claim("shop/data-db-1")
    site.save("shop/data-db-1")
    assert list(recreated_claims.problems(api, bound_claims.read(api, True)))
    api.call("PATCH", f"{sets}/db/scale", {"spec": {"replicas": 2}}, kind=MERGE)
    assert not list(recreated_claims.problems(api, bound_claims.read(api, True)))
    api.call("DELETE", f"{sets}/db")


@long
def test_another_installation_and_an_earlier_key_write_nothing(disk_site: Site) -> None:
    site = disk_site
    site.claim("shop/files")
    first = site.save("shop/files")
    other = site.machine("control-2", BackupTarget(str(site.folder / "elsewhere")))
    assert "control-1 can use the target" in site.fail("shop/files", other) and site.warnings() == ""

    # The machines were installed again, and have bootstrapped an empty cluster.
    uid = (site.top / "installation").read_text()
    (site.top / "installation").write_text(f"{uuid.uuid4()}\n")
    before = site.sizes()
    with pytest.raises(AgentError, match="earlier installation"):
        site.scheduled_run()
    assert site.sizes() == before and "the site can be restored with `sudo nodebake restore site`" in site.warnings()
    (site.top / "installation").write_text(uid)

    old_iso = site.machine("control-3", site.target)
    site.rekey()
    assert site.scheduled_run() == {"shop/files": ""}
    retired, current = site.copies()
    assert retired.id == first.id and "retired key" in retired.remarks and choose(site) == current.id
    assert site.content(retired) == site.content(current) and retired.repository.password != current.repository.password
    assert "lacks its key" in site.fail("shop/files", old_iso)
    with pytest.raises(AgentError, match=r"no readable copy|cannot be read"):
        choose(site, system=old_iso)


@long
def test_the_copies_of_0_4_keep_their_place_also_after_a_rollback(disk_site: Site) -> None:
    site = disk_site
    directory = site.claim("shop/files")
    uid = site.plane.admin.call("GET", "/api/v1/namespaces/shop/persistentvolumeclaims/files")["metadata"]["uid"]

    def copy_as_0_4(number: int) -> str:
        with backup_target.attached(site.system) as target:
            destination = repository.keys(site.system)[-1].of_cluster(target)
            if number == 1:
                destination.run("init")
            archive = subprocess.check_output(["tar", "-C", directory, "-c", "."])
            tags = {"claim": "shop/files", "uid": uid, "kind": "idle-files", "run": str(number)}
            destination.save([archive], "shop_files.tar", tags)
            return max(destination.snapshots(), key=lambda snapshot: snapshot["time"])["short_id"]

    before_update = copy_as_0_4(1)
    assert choose(site) == before_update
    after_update = changed(site)
    assert choose(site) == after_update.id

    after_rollback = copy_as_0_4(2)
    assert choose(site) == after_rollback
    newest = changed(site)
    assert save.check(site.system) == []
    assert [copy.id for copy in site.copies()] == [before_update, after_update.id, after_rollback, newest.id]
    assert site.content(site.copies()[2]) == site.content(after_update)


@long
def test_the_runbook_removes_copies(disk_site: Site) -> None:
    site = disk_site
    site.claim("shop/old")
    site.claim("shop/files")
    old = changed(site, "shop/old", 4 << 20)
    unwanted = changed(site, size=4 << 20)
    needed = changed(site)
    shutil.rmtree(site.top / old.repository.name)
    site.restic(unwanted, "forget", unwanted.id)
    assert save.check(site.system) == [] and site.copies() == [needed]
    assert shutil.disk_usage(site.folder / "mount").used < 1 << 20


@long
def test_a_restored_claim_stays_due_until_it_has_a_new_copy(disk_site: Site, monkeypatch) -> None:
    disk_site.claim("shop/files")
    disk_site.save("shop/files")
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(copy_from_node, "take", Mock(side_effect=SystemExit))
        after_restore.after_restore(disk_site.system, ["shop/files"])
    assert disk_site.scheduled_run() == {"shop/files": ""}


@long
def test_a_new_start_leaves_what_the_restore_of_a_site_needs(disk_site: Site, monkeypatch) -> None:
    def upload(system: System, further: uploads.Further) -> None:
        with backup_target.attached(system) as target:
            further(target, "uid", disk_site.folder)

    disk_site.claim("shop/files")
    disk_site.save("shop/files")
    write_atomic(disk_site.system.path(paths.UPDATE_KEY), "key")
    monkeypatch.setattr(start_over, "System", lambda: disk_site.system)
    monkeypatch.setattr(backups, "create", Mock())
    monkeypatch.setattr(uploads, "upload", upload)
    monkeypatch.setattr(bundles, "local_client", lambda seconds: Mock(send=Mock(return_value=b"{}")))
    start_over.start_over(yes=True)
    assert bundles.read_index(disk_site.system).installation == "uid"
    assert disk_site.copies() == [] and TargetStatus.read(disk_site.plane.admin).targets == {}
    assert disk_site.scheduled_run() == {"shop/files": ""} and disk_site.warnings() == ""


def test_a_backup_of_etcd_names_its_installation(plane: Stand) -> None:
    uid = plane.admin.call("GET", "/api/v1/namespaces/kube-system")["metadata"]["uid"]
    file = plane.machine.path("/var/lib/etcd/member/snap/db")
    eventually(lambda: database.installation(Path(shutil.copy(file, plane.folder))) == uid, "the UID is found", 10)


def test_a_command_that_loses_the_lease_fails_and_claims_no_saved_objects(disk_site: Site, monkeypatch) -> None:
    save_objects = Saver._save_objects

    def after_a_takeover(saver: Saver) -> None:
        with masters.connect(disk_site.system, lease.USER) as api:  # each namespace has a thread, which needs a client
            target_status.update(api, token=str(uuid.uuid4()))
        assert saver._session.should_end.wait(60)
        save_objects(saver)

    monkeypatch.setattr(Saver, "_save_objects", after_a_takeover)
    monkeypatch.setattr(lease, "_RENEWAL_S", 0.1)
    outcomes = []
    with pytest.raises(AgentError, match="has taken over"):
        outcomes.extend(save.save(disk_site.system))
    assert outcomes == [] and disk_site.index().moments == []


@long
def test_the_remains_of_a_namespace_that_stays_terminating_displace_no_backup(disk_site: Site, monkeypatch) -> None:
    """Without a namespace controller, a deleted namespace keeps its claims."""
    site = disk_site
    name = f"stuck-{uuid.uuid4().hex[:6]}"
    site.claim(f"{name}/files")
    good = site.save(f"{name}/files")
    collect = Collector.collect

    def during_the_deletion(collector: Collector, namespace: str) -> objects.Objects:
        site.plane.admin.call("DELETE", f"/api/v1/namespaces/{namespace}")
        return collect(collector, namespace)

    monkeypatch.setattr(Collector, "collect", during_the_deletion)
    for _ in range(8):  # all but the first run know from their beginning that the namespace is being deleted
        site.save(f"{name}/files")
    kept = retention.remaining(site.index().moments, site.copies(), 0, good.time + timedelta(days=3))
    assert [moment.run for moment in kept if moment.objects] == [good.run]
