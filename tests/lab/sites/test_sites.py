"""Build three sites from one base file, and update two of them from one directory. One site runs at a time."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from nodebake.builder.clusterfile import validation
from nodebake.builder.formats.update_directory import files_of
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, wait_healthy
from tests.lab.sites.three_sites import MACHINE, SITES, build_first_isos
from tests.support.builder.cluster_files import edit


def test_two_sites_from_one_base_are_updated_from_one_directory(bake: Baker, tmp_path: Path) -> None:
    media = shutil.copytree(build_sites(bake), tmp_path / "media")
    north, south, west = (media / f"{name}-update-2.tar" for name in SITES)
    assert set(media.glob("blobs/*")) == set(files_of(north)) == set(files_of(south)) == set(files_of(west)) != set()
    with site_to_update(bake, "north") as lab:
        update_with_the_plugin(lab, north, foreign=south)
    with site_to_update(bake, "south") as lab:
        update_from_an_iso(lab, south, foreign=north)


def build_sites(bake: Baker) -> Path:
    """Write each site's first ISO, and an update with one more image. Return the directory to carry."""
    root = bake.project.clusters
    build_first_isos(bake.project)
    workload.archive(root / "app.tar", "lab.local/app:1")
    edit(root / "base.yaml", "images: [busybox.tar, app.tar]", "kubelet: {maxPods: 90}")
    bake.project.doit("update", f"cluster={root / 'sites'}")
    return bake.project.root / "build/updates"


@contextmanager
def site_to_update(bake: Baker, name: str) -> Iterator[Lab]:
    """Install a site's first generation. After the block, assert that the site runs the second generation."""
    cluster = validation.load(bake.project.clusters / f"sites/{name}.yaml", now=datetime.now(UTC))
    with Lab(bake.project.root / "build" / name, cluster) as lab:
        machine = lab.machine(MACHINE)
        install(lab)
        machine.wait(lambda: machine.run("nodebake status --cluster"), BOOT, "the cluster is healthy")
        assert updates.releases(lab) != updates.built_releases(lab)
        yield lab
        assert updates.releases(lab) == updates.built_releases(lab)
        checks.wait_max_pods(lab, MACHINE, 90)
        wait_healthy(machine)


def update_with_the_plugin(lab: Lab, bundle: Path, foreign: Path) -> None:
    assert "key of another cluster" in updates.on_workstation(lab, f"kubectl nodebake update {foreign} --yes", 1)
    damaged = shutil.copytree(bundle.parent, lab.folder / "damaged") / bundle.name
    blob = files_of(damaged)[-1]
    os.truncate(blob, blob.stat().st_size - 1)
    output = updates.on_workstation(lab, f"kubectl nodebake update {damaged} --yes", 1)
    assert f"blobs/{blob.name} is damaged" in output, output
    assert "finished" in updates.on_workstation(lab, f"kubectl nodebake update {bundle} --yes --timeout=180")


def update_from_an_iso(lab: Lab, bundle: Path, foreign: Path) -> None:
    machine = lab.machine(MACHINE)
    mounted = Path(updates.insert(machine, bundle, lab.folder / "updates.iso"))
    updates.assert_refused(machine, f"{mounted.with_name(foreign.name)} --yes", "key of another cluster")
    machine.run(f"nodebake update {mounted} --yes --timeout=180", timeout=updates.WHOLE)
