"""Copy an application whose files and rows are on two nodes, with real pauses, restic and an API server.

There is no kubelet. Each node's program runs on this host, and the pods are processes in control groups.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from nodebake.agent.backup import before_update, node_launcher, save, schedule
from nodebake.agent.backup_store.index import Instant
from nodebake.agent.kube.resources import NODES
from nodebake.agent.volumes import set_aside
from nodebake.agent.volumes.directory import Directory
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.support import samples
from tests.support.backup import backup_programs, local_volumes, volume_nodes
from tests.support.backup.copy_site import Site, mounted
from tests.support.backup.reading_node import COUNTER
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = [pytest.mark.built, pytest.mark.gate, pytest.mark.needs("root", "age")]

NAMES = ["shop/files", "shop/rows"]
# Two pods hand a number back and forth. At any instant, the files are ahead of the rows by at most one.
WRITER = """
import os, time
file = os.open("data", os.O_WRONLY | os.O_TRUNC)
os.pwrite(file, b"0".zfill(16), 0)
source, sink = (os.open("{folder}/" + name, os.O_RDWR) for name in {pipes})
os.write(sink, b"{first}")
print(flush=True)
while True:
    text = b"%016d" % (int(os.read(source, 16)) + {step})
    os.pwrite(file, text, 0)
    os.write(sink, text)
    time.sleep(0.001)
"""
PRELUDE = """
from nodebake.agent.volume_service import containers
from nodebake.agent.volume_service.cloner import cloning
containers.pods_of = lambda *_: []
cloning._RECOVERY_S = 0
"""
WRITE_DURING_UPLOAD = """
from nodebake.agent.volume_service.consistent_read import _Item
def read_quiet(item, read=_Item.read_quiet):
    read(item)
    for name in ("files", "rows"):
        (item.volume.directory.path.parent / name / "data").write_text("1")
_Item.read_quiet = read_quiet
"""


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.fixture(scope="module")
def plane(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("instant"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin) and bool(stand.found("/api/v1/namespaces/default")), "ready")
        for name in ("worker-1", "worker-2"):
            stand.admin.call("POST", NODES, {"metadata": {"name": name}})
        yield stand


@pytest.fixture
def site(plane: Stand, programs: dict[str, str], tmp_path: Path, monkeypatch) -> Iterator[Site]:
    with mounted(tmp_path / "mount") as target:
        site = Site(plane, tmp_path, programs, target, monkeypatch)
        volume_nodes.install(monkeypatch, site.system.root, programs, prelude=PRELUDE)
        with local_volumes.disk(site.system.path("/volumes"), "xfs"):
            site.claim("shop/files")
            site.claim("shop/rows", node="worker-2")
            yield site


@contextmanager
def application(site: Site) -> Iterator[None]:
    for name in ("to-files", "to-rows"):
        os.mkfifo(site.folder / name)
    pods = {
        "shop/files": WRITER.format(folder=site.folder, pipes=("to-files", "to-rows"), first="0" * 16, step=1),
        "shop/rows": WRITER.format(folder=site.folder, pipes=("to-rows", "to-files"), first="", step=0),
    }
    with ExitStack() as stack:
        for name, program in pods.items():
            stack.enter_context(local_volumes.container(site.system, site.system.path(f"/volumes/{name}"), program))
        yield


def backup(site: Site) -> list[str]:
    """Save everything, and return the lines that report a problem."""
    return [outcome.describe() for outcome in save.save(site.system) if outcome.problem]


def last_instant(site: Site) -> Instant:
    return [point for point in site.index().moments if point.namespace == "shop"][-1].instant


def saved_numbers(site: Site) -> list[int]:
    last = {copy.name: copy for copy in site.copies()}
    return [int(site.content(last[name])) for name in NAMES]


@pytest.mark.parametrize("backups", [2, pytest.param(20, marks=pytest.mark.long)])
def test_the_rows_of_a_backup_fit_its_files(site: Site, backups: int) -> None:
    earlier = 0
    with application(site):
        for _ in range(backups):
            assert backup(site) == []
            files, rows = saved_numbers(site)
            assert earlier < rows <= files <= rows + 1
            assert last_instant(site) == Instant.ONE
            earlier = rows


@pytest.mark.parametrize("has_target", [True, False])
def test_the_clones_before_an_update_fit_each_other(site: Site, has_target: bool) -> None:
    if not has_target:
        site.system.path(paths.BACKUP_TARGET).unlink()
    with application(site):
        outcomes = sorted(before_update.take(site.system, NAMES, 1, 2), key=lambda outcome: outcome.name)
    entries = [outcome.clone.entry for outcome in outcomes]
    files, rows = (
        int((Directory(site.system, entry.volume).work / entry.name / "data").read_bytes()) for entry in entries
    )
    assert 0 < rows <= files <= rows + 1
    assert len(list(set_aside.scan(site.system))) == 2


def test_with_a_dead_node_the_other_claims_are_copied_and_status_says_why(site: Site, monkeypatch) -> None:
    site.claim("shop/cache", node="worker-3")
    prepare = node_launcher.prepare

    def unless_dead(api, node_name, *arguments, **options):
        if node_name == "worker-3":
            raise AgentError("the volume's node worker-3 is not Ready")
        return prepare(api, node_name, *arguments, **options)

    with application(site):
        with monkeypatch.context() as patch:
            patch.setattr(node_launcher, "prepare", unless_dead)
            claim, namespace = backup(site)
        assert claim.startswith("cannot copy shop/cache") and "shop at one instant" in namespace
        files, rows = saved_numbers(site)
        assert 0 < rows <= files <= rows + 1
        assert last_instant(site) == Instant.SEVERAL
        assert "shop is not from one instant. shop: the volume's node worker-3 is not Ready" in site.warnings()

        assert backup(site) == []
        assert last_instant(site) == Instant.ONE and "instant" not in site.warnings()


def test_a_volume_that_cannot_be_cloned_costs_the_others_of_its_node_nothing(site: Site, monkeypatch) -> None:
    crowded = site.claim("shop/crowded")
    for number in range(10):
        (crowded / str(number)).touch()
    prelude = f"{PRELUDE}\ncloning.scan.MAX_FILES = 5"
    volume_nodes.install(monkeypatch, site.system.root, site.programs, prelude=prelude)
    with application(site), local_volumes.container(site.system, crowded, COUNTER):
        claim, namespace = backup(site)
    assert claim.startswith("shop/crowded: copy")
    assert "shop at one instant: on worker-1: the volume has more than 5 files" in namespace
    assert {copy.name for copy in site.copies() if copy.is_consistent} == set(NAMES)
    assert last_instant(site) == Instant.SEVERAL


def test_a_backup_command_runs_before_the_files_are_copied(site: Site) -> None:
    files = site.system.path("/volumes/shop/files/data")
    site.claim("shop/dump", f"sh -c 'echo -n 7 >{files}; tar -C {{}} -c .'")
    assert backup(site) == []
    assert site.content(next(copy for copy in site.copies() if copy.name == "shop/files")) == b"7"
    assert last_instant(site) == Instant.COMMANDS and "instant" not in site.warnings()


def test_a_claim_that_loses_its_backup_command_during_the_run_misses_the_instant(site: Site, monkeypatch) -> None:
    site.claim("shop/dump", "tar -C {} -c .")
    requested = schedule.requested

    def then_scale_down(*arguments):
        jobs = requested(*arguments)
        site.plane.admin.call("DELETE", "/api/v1/namespaces/shop/pods/dump", {"gracePeriodSeconds": 0})
        return jobs

    with monkeypatch.context() as patch:
        patch.setattr(schedule, "requested", then_scale_down)
        problems = backup(site)
    assert last_instant(site) == Instant.SEVERAL
    assert "shop/dump has lost its backup command" in problems[0]
    assert backup(site) == [] and last_instant(site) == Instant.ONE


def test_an_update_notices_that_a_copy_is_newer_than_the_clones_of_its_namespace(site: Site, monkeypatch) -> None:
    """A mount point without lost+found gets no clone, so a rollback uses its copy."""
    volume_nodes.install(monkeypatch, site.system.root, site.programs, prelude=PRELUDE + WRITE_DURING_UPLOAD)
    rows = site.system.path("/volumes/shop/rows")
    mixed: dict[str, str] = {}
    with mounted(rows):
        (rows / "data").write_text("0")
        outcomes = {outcome.name: outcome for outcome in before_update.take(site.system, NAMES, 1, 2, mixed=mixed)}
    entry = outcomes["shop/files"].clone.entry
    assert (Directory(site.system, entry.volume).work / entry.name / "data").read_bytes() != b"1"
    assert outcomes["shop/rows"].clone is None and site.content(outcomes["shop/rows"].copy) == b"1"
    assert "shop" in mixed
