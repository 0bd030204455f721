"""Keep and find the data from before an update, with a real API server, the nodes' programs, and restic."""

import json
import subprocess
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import pytest

from nodebake.agent.backup import before_update, restore
from nodebake.agent.backup.before_update import Found, Outcome
from nodebake.agent.backup_store import proofs
from nodebake.agent.host.files import write_atomic
from nodebake.agent.kube.client import MERGE
from nodebake.agent.kube.resources import NODES
from nodebake.agent.volume_service import set_aside_expiry
from nodebake.agent.volumes import set_aside, set_aside_list, verified_copies
from nodebake.protocol import paths
from tests.support import samples
from tests.support.backup import backup_programs, volume_nodes
from tests.support.backup.copy_site import Site, mounted
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = [pytest.mark.built, pytest.mark.needs("root", "age")]

NAMES = ["shop/database", "shop/files"]
NODE = f"{NODES}/worker-1"


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.fixture(scope="module")
def plane(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("clones"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin) and bool(stand.found("/api/v1/namespaces/default")), "ready")
        stand.admin.call("POST", NODES, {"metadata": {"name": "worker-1"}})
        yield stand


@pytest.fixture
def site(plane: Stand, programs: dict[str, str], tmp_path: Path, monkeypatch) -> Iterator[Site]:
    """A site whose volumes have a disk of their own, because this host's disk may run short."""
    with mounted(tmp_path / "mount") as target:
        site = Site(plane, tmp_path, programs, target, monkeypatch)
        with mounted(site.system.path("/volumes")):
            database = site.claim("shop/database", "tar -C '{}/in, here' -c .")
            write_atomic(database / "in, here/data", "old")
            write_atomic(site.claim("shop/files") / "data", "old")
            yield site


def take(site: Site, names: list[str] = NAMES, **options: object) -> list[Outcome]:
    return sorted(before_update.take(site.system, names, 1, 2, **options), key=lambda outcome: outcome.name)


def find(site: Site, outcomes: list[Outcome]) -> list[Found]:
    return list(before_update.find(site.plane.admin, {outcome.name: outcome.trace for outcome in outcomes}).values())


def test_the_data_returns_without_a_target_and_without_restic_also_after_a_second_attempt(site: Site) -> None:
    site.system.path(paths.BACKUP_TARGET).unlink()
    volume_nodes.install(site.monkeypatch, site.system.root, site.programs, prelude="sandboxed_restic.program = None")
    site.claim("shop/remote", "true", is_local=False)
    *outcomes, remote = take(site, [*NAMES, "shop/remote"])
    assert remote.describe() == "shop/remote: no clone: the volume is not a local file system"
    assert [(outcome.no_clone, outcome.saved) for outcome in outcomes] == [("", None)] * 2
    assert [found.has_changed for found in find(site, outcomes)] == [False, False]

    files = [site.system.path(f"/volumes/shop/{name}/data") for name in ("database/in, here", "files")]
    for file in files:
        file.write_text("new")
    assert [outcome.clone for outcome in take(site, attempted=NAMES)] == [None, None]
    for name, found in zip(NAMES, find(site, outcomes), strict=True):
        assert found.has_changed
        restore.replace(site.plane.admin, site.plane.admin.call("GET", restore.claim_path(name)), found.clone)
    assert [file.read_text() for file in files] == ["old", "old"]


def test_the_node_learns_which_clones_the_target_has(site: Site) -> None:
    api = site.plane.admin
    outcomes = take(site)
    ids = {outcome.copy.id for outcome in outcomes}
    assert [site.content(outcome.copy) for outcome in outcomes] == [b"old", b"old"]
    assert {entry.copy for entry in set_aside.scan(site.system)} == ids
    assert verified_copies.of_node(api.call("GET", NODE)).keys() == ids

    published = json.dumps(asdict(set_aside_list.Listing.of(set_aside_expiry.entries(site.system))))
    api.call("PATCH", NODE, {"metadata": {"annotations": {set_aside_list.ANNOTATION: published}}}, kind=MERGE)
    proofs.renew(api, site.copies(), [outcomes[0].copy.repository.name])
    assert verified_copies.of_node(api.call("GET", NODE)).keys() == {outcomes[1].copy.id}


def test_neither_a_missing_target_nor_a_failing_command_costs_the_clone(site: Site) -> None:
    site.claim("shop/broken", "false")
    subprocess.run(["umount", site.folder / "mount"], check=True)
    try:
        [outcome] = take(site, ["shop/broken"])
    finally:
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", site.folder / "mount"], check=True)
    assert outcome.clone and not outcome.clone.entry.copy
    assert outcome.copy is None and "cannot copy shop/broken" in outcome.describe()
