"""Update three sites in two rounds from one stick, without `since=`. One rolls back, and one loses its receipt.

The sites are one machine each, and run at the same time.
"""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from nodebake.builder.clusterfile import validation
from nodebake.builder.formats.update_directory import files_of
from nodebake.protocol.updates import receipt
from nodebake.protocol.updates.receipt import Receipt
from tests.conftest import Project
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, wait_healthy
from tests.lab.sites.three_sites import MACHINE, SITES, build_first_isos
from tests.support.builder.cluster_files import edit

USUAL, ROLLED_BACK, LOST = SITES
OPTIONS = "--yes --timeout=300"


@dataclass
class Fleet:
    """A build host, its sites, and the stick that travels between them."""

    project: Project
    stick: Path
    labs: dict[str, Lab] = field(default_factory=dict)

    def doit(self, *words: str) -> str:
        output = self.project.doit(*words, f"cluster={self.project.clusters / 'sites'}").stdout
        print(output, flush=True)
        return output

    def build(self, *lines: str) -> None:
        """Change all sites, build their bundles, and copy them to the emptied stick."""
        edit(self.project.clusters / "base.yaml", *lines)
        self.doit("update")
        shutil.rmtree(self.stick, ignore_errors=True)
        shutil.copytree(self.project.root / "build/updates", self.stick)

    def bundle(self, name: str) -> Path:
        [bundle] = self.stick.glob(f"{name}-update-*.tar")
        return bundle

    def update(self, name: str) -> None:
        output = updates.on_workstation(self.labs[name], f"kubectl nodebake update {self.bundle(name)} {OPTIONS}")
        assert output.count("Wrote the receipt") == 1, output

    def receipt(self, name: str) -> Receipt:
        found = receipt.read(self.stick / receipt.file_name(name))
        assert found and found.cluster == name
        return found

    def base(self, name: str) -> int | None:
        base = self.receipt(name).base
        return base.number if base else None


def test_three_sites_are_updated_twice_without_since(bake: Baker, tmp_path: Path) -> None:
    fleet = Fleet(bake.project, tmp_path / "stick")
    build_first_isos(bake.project)
    with ExitStack() as stack:
        for name in SITES:
            cluster = validation.load(bake.project.clusters / f"sites/{name}.yaml", now=datetime.now(UTC))
            fleet.labs[name] = stack.enter_context(Lab(bake.project.root / "build" / name, cluster))
            fleet.labs[name].machine(MACHINE)
        run_steps(fleet, install_all, first_round, roll_back_and_lose_a_receipt, second_round)


def install_all(fleet: Fleet) -> None:
    for lab in fleet.labs.values():
        install(lab)
    for lab in fleet.labs.values():
        wait_for_cluster(lab)


def wait_for_cluster(lab: Lab) -> None:
    machine = lab.machine(MACHINE)
    machine.wait(lambda: machine.run("nodebake status --cluster"), BOOT, "the cluster is healthy")
    wait_healthy(machine)


def first_round(fleet: Fleet) -> None:
    """Bring an image, which later bundles can leave out."""
    workload.archive(fleet.project.clusters / "app.tar", "lab.local/app:1")
    fleet.build("images: [busybox.tar, app.tar]", "kubelet: {maxPods: 90}")
    with ThreadPoolExecutor() as pool:
        list(pool.map(fleet.update, SITES))
    assert [fleet.base(name) for name in SITES] == [2, 2, 2]
    for name in SITES:
        fleet.project.doit("verify", str(fleet.bundle(name)), f"cluster={fleet.labs[name].cluster.file}")


def roll_back_and_lose_a_receipt(fleet: Fleet) -> None:
    updates.on_workstation(fleet.labs[ROLLED_BACK], f"kubectl nodebake update rollback {OPTIONS}")
    checks.wait_max_pods(fleet.labs[ROLLED_BACK], MACHINE, 100)
    assert fleet.receipt(ROLLED_BACK).is_rollback and fleet.base(ROLLED_BACK) == 1
    (fleet.stick / receipt.file_name(LOST)).unlink()


def second_round(fleet: Fleet) -> None:
    """Only the site whose receipt reports the first round gets a bundle without that round's software."""
    for file in fleet.stick.glob(f"*{receipt.SUFFIX}"):
        shutil.copy(file, fleet.project.root / "build/updates")
    fleet.build("kubelet: {maxPods: 80}")
    blobs = {name: set(files_of(fleet.bundle(name))) for name in SITES}
    assert blobs[USUAL] < blobs[ROLLED_BACK] == blobs[LOST]
    with ThreadPoolExecutor() as pool:
        results = [pool.submit(fleet.update, name) for name in (USUAL, ROLLED_BACK)]
        update_on_the_control_plane(fleet, LOST)
        for result in results:
            result.result()
    for name, lab in fleet.labs.items():
        checks.wait_max_pods(lab, MACHINE, 80)
        wait_for_cluster(lab)
        assert fleet.base(name) == 3
        updates.on_workstation(lab, f"kubectl nodebake receipt {fleet.stick}")
        report = fleet.receipt(name)
        assert report.is_finished and report.next_expiry and report.machines == (1, 1, 1, 0), report


def update_on_the_control_plane(fleet: Fleet, name: str) -> None:
    machine = fleet.labs[name].machine(MACHINE)
    bundle = Path(updates.carry(machine, fleet.bundle(name)))
    machine.run(f"nodebake update {bundle} {OPTIONS}", timeout=updates.WHOLE)
    file = receipt.file_name(name)
    (fleet.stick / file).write_text(machine.read(str(bundle.with_name(file))))
