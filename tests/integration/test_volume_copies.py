"""Copy claims with the payload's restic and a real API server, to a mounted path and to SeaweedFS.

There is no kubelet. An application's command runs on this host, and GNU tar stands for the pod on a volume's node.
"""

from __future__ import annotations

import io
import json
import multiprocessing
import os
import re
import shutil
import signal
import subprocess
import tarfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import copies as commands
from nodebake.agent.cli import restore as restore_command
from nodebake.agent.etcd import backup_target, backups, database, uploads
from nodebake.agent.etcd.retention import Backup
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE, Api
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.metrics import copies as metrics
from nodebake.agent.metrics.gauges import exposition
from nodebake.agent.restore import bundles
from nodebake.agent.status import copies as status
from nodebake.agent.volumes import catalog, node, repository, save, session, survey, transfer, upkeep
from nodebake.agent.volumes.directory import LocalVolume
from nodebake.agent.volumes.repository import Copy, Repository
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import claims, paths
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.exit_codes import ExitCode
from tests.lab.outside import Host
from tests.support import backup_programs, s3, samples
from tests.support.generations import target_after
from tests.support.layout import on_loopback
from tests.support.plane import Stand, begun, eventually, is_ready
from tests.support.runbook import RUNBOOK

pytestmark = [pytest.mark.built, pytest.mark.long, pytest.mark.needs("root", "ip", "nft", "pgrep")]

KEY = "AGE-SECRET-KEY-1FIRST\n"
KUBECTL = ("sh", "-c", 'while [ "$1" != -- ]; do shift; done; shift; exec "$@"', "kubectl")
ENDLESS = "sh -c 'truncate -s 1T {0}/big; tar -C {0} -c big | head -c 512; exec cat /dev/urandom'"


@dataclass
class Site:
    """A control plane, with a bucket at `server` or else with a mounted path."""

    plane: Stand
    folder: Path
    programs: dict[str, str]
    target: BackupTarget
    server: s3.Server | None = None
    prefix: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.cluster = f"site-{uuid.uuid4().hex[:6]}"
        self.system = self.machine("control-1", self.target)

    def machine(self, name: str, target: BackupTarget) -> System:
        system = System(self.folder / name)
        identity = {"cluster": self.cluster, "node": name, "role": "control-plane"}
        write_atomic(system.path(paths.NODE_JSON), json.dumps(identity))
        write_atomic(system.path(paths.ETCD_BACKUP_KEY), KEY)
        backup_programs.configure(system, target, self.programs, *self.prefix)
        return system

    def claim(self, name: str, command: str = "", *, is_local: bool = True, limit: str = "") -> Path:
        """Create a bound claim with one file, and with a pod if there is a command. Return its directory."""
        api = self.plane.admin
        namespace, _, short_name = name.partition("/")
        directory = self.folder / "volumes" / name
        write_atomic(directory / "data", os.urandom(100_000))
        if not self.plane.found(f"/api/v1/namespaces/{namespace}"):
            api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
            api.call("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts", {"metadata": {"name": "default"}})
        changed = {"metadata": {"annotations": {claims.LIMIT: limit or None}}}
        api.call("PATCH", f"/api/v1/namespaces/{namespace}", changed, kind=MERGE)
        volume = name.replace("/", ".")
        rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["worker-1"]}
        affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}
        local = {"local": {"path": str(directory)}, "nodeAffinity": affinity}
        source = local if is_local else {"nfs": {"server": "192.0.2.1", "path": "/"}}
        shared = {"accessModes": ["ReadWriteOnce"]}
        spec = {**shared, **source, "capacity": {"storage": "1Gi"}}
        metadata = {"name": volume, "annotations": {save._PROVISIONER: "test"}}
        api.call("POST", survey.VOLUMES, {"metadata": metadata, "spec": spec})
        collection = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"
        spec = {**shared, "volumeName": volume, "resources": {"requests": {"storage": "1Gi"}}}
        api.call("POST", collection, {"metadata": {"name": short_name}, "spec": spec})
        api.call("PATCH", f"{collection}/{short_name}/status", {"status": {"phase": "Bound"}}, kind=MERGE)
        if command:
            self.pod(name, {claims.COMMAND: command.format(directory), claims.PATH: "/data/in, here"})
        return directory

    def pod(self, claim: str, annotations: dict[str, str]) -> None:
        namespace, _, name = claim.partition("/")
        container = {"name": "main", "image": "none", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
        spec = {"containers": [container], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}
        pod = {"metadata": {"name": name, "annotations": annotations}, "spec": spec}
        self.plane.admin.call("POST", f"/api/v1/namespaces/{namespace}/pods", pod)

    def save(self, name: str) -> Copy:
        [outcome] = save.save(self.system, [name])
        assert outcome.copy and not outcome.problem, outcome.describe()
        return outcome.copy

    def fail(self, name: str, system: System | None = None) -> str:
        [outcome] = save.save(system or self.system, [name])
        assert outcome.problem and s3.PASSWORD not in outcome.problem and KEY.strip() not in outcome.problem
        print(outcome.describe())
        return outcome.describe()

    def check(self) -> None:
        with session.writing(self.system) as (api, current):
            upkeep.run(api, current)

    def rclone(self, *words: str) -> str:
        with backup_target.attached(self.system) as target:
            return target.rclone("test", *words)

    def files(self, pattern: str = "**") -> set[str]:
        with backup_target.attached(self.system) as target:
            return {f"{target.path().removeprefix('target:')}/{name}" for name in target.find(pattern)}

    def warnings(self) -> str:
        return "\n".join(status.state(self.system)[1])

    @property
    def repository(self) -> Repository:
        return repository.of_keys(self.system)[-1]


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def content(copy: Copy) -> bytes:
    """Return the file `data` of a copy."""
    with repository.read(copy) as stream:
        archive = stream.read()
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return (tar.extractfile("./data") or io.BytesIO()).read()


@contextmanager
def mounted(path: Path, size: str = "1200m") -> Iterator[BackupTarget]:
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path)
    try:
        yield BackupTarget(str(path))
    finally:
        run("umount", "--lazy", path)


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.fixture(scope="module")
def started(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("copies"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin) and bool(stand.found("/api/v1/namespaces/default")), "ready")
        yield stand


@pytest.fixture
def plane(started: Stand, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stand:
    """An API server without claims. Clients have their real user names, which an admission policy checks."""

    def connect(_: System, user: str) -> closing[Api]:
        identity = Identity(started.authority, tmp_path / f"{uuid.uuid4()}.pem", user, "system:masters")
        return closing(Api(started.server, started.authority.certificate, identity))

    def pack(_: Api, volume: LocalVolume, *words: str) -> nullcontext[list[str]]:
        return nullcontext(["tar", "-C", volume.path, "-c", "."])

    monkeypatch.setattr("nodebake.agent.kube.masters.connect", connect)
    monkeypatch.setattr(node, "KUBECTL", KUBECTL)
    monkeypatch.setattr(node, "command", pack)
    for kind in ("pods", "persistentvolumeclaims", "persistentvolumes"):
        for item in started.admin.items(f"/api/v1/{kind}"):
            namespace = f"namespaces/{item['metadata']['namespace']}/" if "namespace" in item["metadata"] else ""
            path = f"/api/v1/{namespace}{kind}/{item['metadata']['name']}"
            started.admin.call("PATCH", path, {"metadata": {"finalizers": None}}, kind=MERGE)
            started.admin.call("DELETE", path)
    if started.found(survey.RECORD):
        started.control_plane.call("DELETE", survey.RECORD)
    return started


@pytest.fixture(scope="module")
def bucket(module_path: Path) -> Iterator[tuple[s3.Server, list[str]]]:
    with closing(Host()) as host, closing(s3.Server(module_path / "server", "127.0.0.1", host.command())) as server:
        yield server, host.command("env", f"SSL_CERT_FILE={server.ca}")


@pytest.fixture
def disk_site(plane: Stand, programs: dict[str, str], tmp_path: Path) -> Iterator[Site]:
    with mounted(tmp_path / "mount") as target:
        yield Site(plane, tmp_path, programs, target)


@pytest.fixture
def bucket_site(plane: Stand, programs: dict[str, str], bucket: tuple[s3.Server, list[str]], tmp_path: Path) -> Site:
    server, prefix = bucket
    (tmp_path / "password").write_text(s3.PASSWORD)
    target = BackupTarget(None, server.url, "us-east-1", s3.USER, tmp_path / "password")
    return Site(plane, tmp_path, programs, target, server, prefix)


@pytest.fixture(params=["disk", "bucket"])
def site(request: pytest.FixtureRequest) -> Site:
    chosen: Site = request.getfixturevalue(f"{request.param}_site")
    return chosen


def test_each_copy_says_what_it_is_and_plain_restic_reads_it(disk_site: Site) -> None:
    site = disk_site
    database_directory = site.claim("shop/database", "tar -C {} -c .", is_local=False)
    site.claim("shop/idle")
    site.claim("shop/live")
    site.pod("shop/live", {})
    site.claim("shop/remote", is_local=False)
    site.claim("shop/scratch")
    opt_out = {"metadata": {"annotations": {claims.ENABLED: "false"}}}
    site.plane.admin.call("PATCH", "/api/v1/namespaces/shop/persistentvolumeclaims/scratch", opt_out, kind=MERGE)
    assert (
        "no backup covers shop/database, shop/idle, shop/live, shop/remote: the cluster has no backup target"
        in (status.state(System(site.folder / "without-target"))[1][0])
    )

    assert [outcome.problem for outcome in save.save_due(site.system)] == ["", "", ""]
    assert list(save.save_due(site.system)) == []
    application, idle, live = catalog.read(site.system).copies
    assert (application.is_consistent, idle.is_consistent, live.is_consistent) == (True, True, False)
    assert (application.directory, idle.directory, idle.node) == ("in, here", "", "worker-1")
    line, [warning] = status.state(site.system)
    assert line == "3 of 3 claims have a copy; not consistent: shop/live"
    assert warning.startswith("no backup covers shop/remote: the volume is not a local file system")
    text = exposition(metrics.samples(site.system))
    assert f'copy_timestamp_seconds{{claim="shop/idle"}} {int(idle.time.timestamp())}' in text
    assert "nodebake_unprotected_claims 1" in text

    [location] = (site.folder / "mount" / site.cluster).glob("restic-*")
    options = [f"--repo={location}", f"--password-file={site.system.path(paths.ETCD_BACKUP_KEY)}", "--no-cache"]
    selection = ["--tag=claim=shop/database", "latest", "shop_database.tar"]
    archive = subprocess.check_output([site.programs["restic"], *options, "dump", *selection])
    assert subprocess.check_output(["tar", "-xO"], input=archive) == (database_directory / "data").read_bytes()


def test_the_commands_print_each_outcome_and_fail_with_any(
    disk_site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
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
    assert commands.save_claims(["shop/files"], due=False) == ExitCode.OK
    commands.list_backups()
    commands.check()
    *_, heading, first, second, verdict = capsys.readouterr().out.splitlines()
    assert heading == "copies of shop/files" and verdict.endswith("is intact.")
    assert [line.split()[0] for line in (first, second)] == [copy.id for copy in catalog.read(disk_site.system).copies]


def test_claims_and_then_etcd_are_saved_once_after_an_update(disk_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    system = disk_site.system
    written = {Backup(0, datetime.now(UTC), 1, is_before_update=True): Path()}
    copies_before_etcd = []

    def create(environment: object) -> None:
        copies_before_etcd.append(len(disk_site.repository.copies()))
        written[Backup(1, datetime.now(UTC), 1, is_before_update=False)] = Path()

    monkeypatch.setattr(commands, "_save_images", lambda _: None)
    monkeypatch.setattr(backups, "written_here", lambda _: written)
    monkeypatch.setattr(backups, "create", create)
    disk_site.claim("shop/files")
    save.save(system, before=2)
    running = replace(target_after("2"), is_finished=False)
    generations.remember_target(system, running)
    commands._save_due(system)
    assert len(disk_site.repository.copies()) == 1 and copies_before_etcd == []

    generations.remember_target(system, replace(running, is_finished=True))
    for _ in range(2):
        commands._save_due(system)
        assert [copy.before for copy in disk_site.repository.copies()] == [2, None] and copies_before_etcd == [2]


def test_retention_keeps_the_data_of_an_emptied_claim(disk_site: Site) -> None:
    site = disk_site
    directory = site.claim("shop/files")
    data = (directory / "data").read_bytes()
    full = site.save("shop/files")
    (directory / "data").unlink()
    [outcome] = save.save(site.system, before=2)
    assert outcome.copy and outcome.copy.is_empty and outcome.copy.before == 2
    assert outcome.last_good == full.describe()
    for _ in range(9):
        site.repository.save([b"empty"], "shop_files.tar", {"claim": "shop/files", "empty": "true", "run": "3"})
    other = site.repository.save([b"images"], "images.tar", {})
    site.check()
    remaining = catalog.read(site.system).copies
    assert len(remaining) == 10 and remaining[:2] == [full, outcome.copy] and site.repository.snapshots(other)
    assert repository.last_good(remaining, "shop/files") == full and content(full) == data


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
            away = site.folder / "away"
            away.mkdir()
            run("mount", "--bind", "--make-private", mount, away)
            run("umount", mount)
            outage.callback(run, "umount", away)
            outage.callback(run, "mount", "--bind", away, mount)
        reason = "connection refused" if site.server else "is not mounted"
        message = site.fail("shop/files")
        assert reason in message and f"The last good copy is {first.id}" in message and reason in site.warnings()
        assert "nodebake_repository_failed 1" in exposition(metrics.samples(site.system))

    with ExitStack() as shortage:
        if site.server:
            site.server.set_full(True)
            shortage.callback(site.server.set_full, False)
        else:
            (mount / "filler").write_bytes(bytes(200 << 20))
            shortage.callback((mount / "filler").unlink)
            assert "the backup target is full" in site.fail("shop/files")
            run("mount", "-o", f"remount,size={shutil.disk_usage(mount).used}", mount)
            shortage.callback(run, "mount", "-o", "remount,size=1200m", mount)
        assert ("restic backup failed" if site.server else "the backup target is full") in site.fail("shop/files")
        assert "the last copy of shop/files has failed" in site.warnings()
        assert catalog.read(site.system).copies == [first] and content(first) == data
    assert content(site.save("shop/files")) == (directory / "data").read_bytes()
    assert site.warnings() == ""
    site.check()


@pytest.mark.parametrize("kills_restic", [False, True])
def test_a_killed_backup_leaves_no_copy_and_blocks_nothing(
    site: Site, kills_restic: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(session, "_RENEWAL_S", 0.5)
    monkeypatch.setattr(session, "_TAKEOVER_S", 5)
    site.claim("shop/files")
    first = site.save("shop/files")
    directory = site.claim("shop/slow", "sh -c 'tar -C {0} -c . | head -c 3000000; touch {0}/sent; exec sleep 600'")
    (directory / "data").write_bytes(os.urandom(4 << 20))

    def back_up() -> None:
        os.setsid()
        save.save(site.system, ["shop/slow"])

    process = multiprocessing.get_context("fork").Process(target=back_up)
    process.start()
    assert process.pid
    try:
        eventually((directory / "sent").exists, "restic reads the archive")
        time.sleep(6)  # longer than a turn lasts without renewals
        assert site.files("*/locks/*")
        assert session._try_to_take_turn(site.plane.control_plane, "control-2") == "control-1"
        with monkeypatch.context() as patch:
            patch.setattr(session, "_PATIENCE_S", 0)
            assert "control-1 is still working there" in site.fail("shop/files")
        (os.killpg if kills_restic else os.kill)(process.pid, signal.SIGKILL)
        process.join()
        if not kills_restic:
            find_restic = ["pgrep", "--pgroup", str(process.pid), "--full", "shop_slow.tar"]
            eventually(lambda: subprocess.run(find_restic).returncode == 1, "restic has seen the end of its input", 30)
        with caplog.at_level("INFO"):
            second = site.save("shop/files")
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    assert not kills_restic or "waiting until control-1 has finished" in caplog.text
    site.check()  # needs an exclusive lock
    assert catalog.read(site.system).copies == [first, second]


def test_damage_is_reported_until_a_new_start_and_nothing_expires(site: Site) -> None:
    site.claim("shop/damaged")
    damaged = site.save("shop/damaged")
    sizes = site.rclone("lsf", "-R", "--files-only", "--format=sp", f"--include=/{site.cluster}/*/data/**", "target:")
    size, pack = max((int(line.split(";")[0]), line.split(";")[1]) for line in sizes.split())
    directory = site.claim("shop/intact")
    intact = site.save("shop/intact")
    for _ in range(9):
        site.repository.save([b"old"], "shop_many.tar", {"claim": "shop/many"})
    (site.folder / "garbage").write_bytes(os.urandom(size))
    site.rclone("copyto", "--ignore-times", str(site.folder / "garbage"), f"target:{pack}")
    before = site.files()

    with pytest.raises(AgentError, match="is damaged"):
        site.check()
    session.note(site.plane.control_plane, checked=0)
    with pytest.raises(AgentError, match="is damaged"):
        list(save.save_due(site.system))
    assert site.files() == before and "is damaged" in site.warnings()
    with pytest.raises(AgentError, match="restic dump failed"):
        content(damaged)
    assert content(intact) == (directory / "data").read_bytes()
    assert "is damaged" in site.fail("shop/damaged")

    name = session.start_over(site.system)
    assert len(site.rclone("lsf", "-R", "--files-only", f"target:{name}").split()) > len(before)
    assert [outcome.problem for outcome in save.save_due(site.system)] == ["", ""]
    assert len(catalog.read(site.system).copies) == 2 and site.warnings() == ""


def test_a_hostile_tenant_stops_only_its_own_copies(disk_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site = disk_site
    monkeypatch.setattr(transfer, "_START_S", 10)
    attacks = {
        "binary": ("head -c 100000 /dev/urandom", "not a complete tar archive"),
        "cut": ("sh -c 'tar -C {} -c . | head -c 50000'", "not a complete tar archive"),
        "endless": (ENDLESS, "larger than 60 MiB"),
        "escape": (r"""sh -c 'printf "\033[2J\nforged" >&2; exit 1'""", "has failed: ?[2J forged"),
        "late": ("sh -c 'tar -C {} -c .; exit 3'", "exit code 3"),
        "noisy": ("sh -c 'yes | head -c 1000000 >&2; exit 1'", "y y y"),
        "silent": ("sleep 600", "has not finished within"),
    }
    for name, (command, _) in attacks.items():
        site.claim(f"evil/{name}", command, limit="60Mi")
    site.claim("invalid/limit", limit="plenty")
    site.claim("shop/files")
    *failures, invalid, success = save.save(site.system)
    for outcome, (_, reason) in zip(failures, attacks.values(), strict=True):
        assert reason in outcome.problem and outcome.problem.isprintable() and len(outcome.problem) < 500
    assert "is not a size" in invalid.problem
    assert catalog.read(site.system).copies == [success.copy]
    assert json.loads(site.rclone("size", "--json", f"target:{site.cluster}"))["bytes"] < 1 << 20
    assert "the last copy of evil/binary, evil/cut" in site.warnings()
    assert 'nodebake_claim_copy_failed{claim="evil/cut"} 1' in exposition(metrics.samples(site.system))

    monkeypatch.setattr(save, "_NAMESPACE_SHARE", 0.5)
    site.claim("evil/waiting", "sleep 600", limit="60Mi")
    _, skipped, success = save.save(site.system, ["evil/silent", "evil/waiting", "shop/files"])
    assert "used up the time" in skipped.problem and success.copy


def test_a_claim_that_ends_the_run_comes_last_in_the_next_run(disk_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    disk_site.claim("evil/files")
    disk_site.claim("shop/files")

    def end_the_run(*_: object) -> None:
        raise SystemExit

    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(transfer, "store", end_the_run)
        list(save.save_due(disk_site.system))
    assert [outcome.name for outcome in save.save_due(disk_site.system)] == ["shop/files", "evil/files"]


def test_a_pod_that_starts_during_a_copy_of_idle_files_fails_the_copy(
    disk_site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = disk_site.claim("shop/files")

    def pack(*_: object) -> nullcontext[list[str]]:
        disk_site.pod("shop/files", {})
        return nullcontext(["tar", "-C", str(directory), "-c", "."])

    monkeypatch.setattr(node, "command", pack)
    assert "a pod has begun to use the claim" in disk_site.fail("shop/files")
    assert catalog.read(disk_site.system).copies == []


def test_an_application_on_a_lost_volume_makes_no_copy(disk_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    disk_site.claim("shop/database", "tar -C {} -c .")
    declared = {"metadata": {"annotations": {save._PROVISIONER: None}}}
    disk_site.plane.admin.call("PATCH", f"{survey.VOLUMES}/shop.database", declared, kind=MERGE)
    answers = iter([False, True])
    monkeypatch.setattr(node, "run", lambda *_: {"is_lost": next(answers)})
    first = disk_site.save("shop/database")
    assert "data is gone" in disk_site.fail("shop/database")
    assert catalog.read(disk_site.system).copies == [first]


def test_only_the_known_repository_of_this_installation_is_written(disk_site: Site) -> None:
    site = disk_site
    site.claim("shop/files")
    first = site.save("shop/files")
    top = site.folder / "mount" / site.cluster

    with mounted(site.folder / "second-disk") as other_disk:
        other = site.machine("control-2", other_disk)
        message = site.fail("shop/files", other)
        assert "cannot find the cluster's repository" in message and "control-1 can use the target" in message
        assert list((site.folder / "second-disk").iterdir()) == [] and site.warnings() == ""
        replace(site.repository, system=other).run("init")
        assert "is not the repository that the cluster has used" in site.fail("shop/files", other)

    # The machines were installed again, and have bootstrapped an empty cluster.
    record = site.plane.admin.call("GET", survey.RECORD)["data"]
    site.plane.control_plane.call("DELETE", survey.RECORD)
    uid = (top / "installation").read_text()
    (top / "installation").write_text(f"{uuid.uuid4()}\n")
    before = site.files()
    with pytest.raises(AgentError, match="earlier installation"):
        list(save.save_due(site.system))
    assert site.files() == before and "the site can be restored with `sudo nodebake restore site`" in site.warnings()
    assert catalog.read(site.system).copies == [first]
    (top / "installation").write_text(uid)
    site.plane.control_plane.call("PATCH", survey.RECORD, {"data": record}, kind=MERGE)

    old_iso = site.machine("control-3", site.target)
    write_atomic(site.system.path(paths.RETIRED_BACKUP_KEYS), KEY)
    write_atomic(site.system.path(paths.ETCD_BACKUP_KEY), "AGE-SECRET-KEY-1SECOND\n")
    second = site.save("shop/files")
    retired, current = catalog.read(site.system).copies
    assert current == second and "retired key" in retired.remarks and content(retired) == content(second)
    assert len(list(top.glob("restic-*"))) == 2
    assert "lacks the key of the repository" in site.fail("shop/files", old_iso)
    with pytest.raises(AgentError, match=f"add: --copy {first.id}"):
        restore_command._choose_copy(catalog.read(old_iso), "shop/files", "")


def test_damage_hides_no_other_copy_and_no_older_copy_is_chosen_silently(
    disk_site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    site = disk_site

    def choose(copy_id: str = "") -> str:
        return restore_command._choose_copy(catalog.read(site.system), "shop/files", copy_id).id

    monkeypatch.setattr(commands, "System", lambda: site.system)
    top = site.folder / "mount" / site.cluster
    site.claim("shop/files")
    retired = site.save("shop/files")
    write_atomic(site.system.path(paths.RETIRED_BACKUP_KEYS), KEY)
    write_atomic(site.system.path(paths.ETCD_BACKUP_KEY), "AGE-SECRET-KEY-1SECOND\n")
    older = site.save("shop/files")
    newest = site.save("shop/files")

    config = top / retired.repository.name / "config"
    intact = config.read_bytes()
    config.write_bytes(intact[::-1])
    assert choose() == newest.id
    with pytest.raises(AgentError, match=retired.repository.name):
        commands.list_backups()
    assert newest.id in capsys.readouterr().out
    config.write_bytes(intact)

    [snapshot] = top.glob(f"*/snapshots/{newest.id}*")
    snapshot.write_bytes(snapshot.read_bytes()[::-1])
    with pytest.raises(AgentError, match=f"add: --copy {older.id}"):
        choose()
    assert choose(older.id) == older.id
    snapshot.unlink()
    assert choose() == older.id

    (top / newest.repository.name / "config").unlink()
    with pytest.raises(AgentError, match=f"add: --copy {retired.id}"):
        choose()


def test_a_copy_from_a_wrong_clock_does_not_stay_the_newest(disk_site: Site) -> None:
    directory = disk_site.claim("shop/files")
    first = disk_site.save("shop/files")
    disk_site.repository.run("rewrite", "--forget", "--new-time=2099-01-01 00:00:00", first.id)
    (directory / "data").write_text("newer")
    second = disk_site.save("shop/files")
    found = catalog.read(disk_site.system)
    assert found.copies[0].time.year == 2099 and found.last_good_copies() == [second]


def test_the_runbook_removes_the_copies_of_one_claim(disk_site: Site) -> None:
    (disk_site.claim("shop/old") / "data").write_bytes(os.urandom(4 << 20))
    disk_site.claim("shop/old-but-needed")
    disk_site.save("shop/old")
    needed = disk_site.save("shop/old-but-needed")
    [line] = re.findall(r"^restic (forget .*)", (RUNBOOK / "back-up-volumes.md").read_text(), re.MULTILINE)
    disk_site.repository.run(*line.replace("NAMESPACE/CLAIM", "shop/old").split())
    disk_site.check()
    assert catalog.read(disk_site.system).copies == [needed]
    assert shutil.disk_usage(disk_site.folder / "mount").used < 1 << 20


def test_a_restored_claim_stays_due_until_it_has_a_new_copy(disk_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    disk_site.claim("shop/files")
    disk_site.save("shop/files")
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(transfer, "store", Mock(side_effect=SystemExit))
        save.save_restored(disk_site.system, "shop/files")
    assert [outcome.problem for outcome in save.save_due(disk_site.system)] == [""]


def test_a_new_start_leaves_what_the_restore_of_a_site_needs(disk_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def upload(system: System, further: Callable[[backup_target.Target, str, Path], None]) -> None:
        with backup_target.attached(system) as target:
            further(target, "uid", disk_site.folder)

    write_atomic(disk_site.system.path(paths.UPDATE_KEY), "key")
    monkeypatch.setattr(commands, "System", lambda: disk_site.system)
    monkeypatch.setattr(backups, "create", Mock())
    monkeypatch.setattr(uploads, "upload", upload)
    monkeypatch.setattr(bundles, "local_client", lambda seconds: Mock(send=Mock(return_value=b"{}")))
    commands.start_over(yes=True)
    assert bundles.read_index(disk_site.system).installation == "uid"


def test_a_backup_of_etcd_names_its_installation(started: Stand) -> None:
    uid = started.admin.call("GET", "/api/v1/namespaces/kube-system")["metadata"]["uid"]
    file = started.machine.path("/var/lib/etcd/member/snap/db")
    eventually(lambda: database.installation(Path(shutil.copy(file, started.folder))) == uid, "the UID is found", 10)
