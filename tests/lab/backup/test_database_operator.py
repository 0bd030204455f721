"""A database under the real CloudNativePG keeps its acknowledged writes through backups, updates and restores.

Beside it runs an application whose files and rows are on different nodes. Each copy of it must be from one instant.
"""

import json
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.data_disks import mount_unit
from tests.lab.backup import gallery, pauses, plant
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, report, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, on_workstation
from tests.support.applications.charts import publish_helm
from tests.support.builder.doit_runs import last_bundle

pytestmark = pytest.mark.needs("mkfs.xfs")

CLUSTER = "trio"
BACKUPS = 20
TARGET = "/mnt/backups"
ROLL_BACK = "echo restore | kubectl nodebake update rollback --yes"  # the operator's ClusterRole changes back
MOUNT = "[Mount]\nWhere={}\nWhat={}\nOptions={}\n[Install]\nWantedBy=local-fs.target\n"
MOUNTS = {
    TARGET: ("/run/lab/backup-disk", "bind"),  # all control planes of a lab share this directory
    "/srv/volumes": ("/var/lib/containerd/volumes.img", "loop"),  # a lab machine has a real file system there
}


@dataclass
class Site:
    """The running cluster.

    Attributes:
        version: The version of the operator that should run.
        copy_started: The time at which the last backup or update began, in seconds since 1970.
    """

    lab: Lab
    writer: plant.Writer
    version: plant.Version = plant.OLD
    copy_started: float = 0

    def run(self, command: str) -> str:
        return on_workstation(self.lab, f"kubectl nodebake {command}")

    def status(self) -> dict[str, Any]:
        output = self.lab.machine("control-1").run("nodebake status --cluster --json", check=False, timeout=BOOT).stdout
        return dict(json.loads(output))

    def check(self, *, is_from_copy: bool = False) -> None:
        """Wait for both applications, and assert that no write is lost, except those since a restored copy."""
        plant.wait_healthy(self.lab, self.version)
        report(self.writer.check(self.copy_started if is_from_copy else None))
        gallery.check_running(self.lab)


def test_a_database_under_an_operator_keeps_its_writes(bake: Baker) -> None:
    build_both_generations(bake)
    with switched_on(bake, CLUSTER) as lab:
        run_steps(lab, install_the_machines)
        site = Site(lab, plant.Writer(lab))
        run_steps(site, back_up, back_up_the_gallery, reboot, upgrade, roll_back, roll_back_with_data, lose_a_replica)
        run_steps(site, back_up, fail_over, restore_with_kept_data, restore_from_the_copy)


def build_both_generations(bake: Baker) -> None:
    for path, (source, options) in MOUNTS.items():
        (bake.project.clusters / mount_unit(path)).write_text(MOUNT.format(path, source, options))
    mirror = bake.project.root / "mirror"
    publish_helm(bake.project, mirror)
    write_cluster(bake, plant.OLD, "old")
    bake.run(CLUSTER, "binaries", f"mirror={mirror}")
    bake.run(CLUSTER)
    write_cluster(bake, plant.NEW, "new")
    bake.run(CLUSTER, "update", "since=1")


def write_cluster(bake: Baker, version: plant.Version, gallery_version: str) -> None:
    folder = bake.project.clusters
    manifests = f"extraObjects: [plant.yaml, {gallery.write(folder, gallery_version)}]"
    bake.write(CLUSTER, *plant.write(folder, version), manifests)


def install_the_machines(lab: Lab) -> None:
    for name in lab.machines:
        disk = lab.folder / name / "containerd/volumes.img"
        subprocess.run(["mkfs.xfs", "-q", "-d", f"file,name={disk},size=10g"], check=True)
    install(lab)
    plant.wait_healthy(lab, plant.OLD)
    gallery.check_running(lab)
    for machine in lab.machines.values():
        wait_healthy(machine)


def back_up(site: Site) -> None:
    """The pause causes no failover, and status counts the operator's pods."""
    primary = plant.primary(site.lab)
    site.copy_started = time.time()
    site.run("backup volumes")
    site.check()
    assert plant.primary(site.lab) == primary
    [application] = [entry for entry in site.status()["applications"] if entry["namespace"] == plant.NAMESPACE]
    assert application["ok"] and application["ready_pods"] == application["wanted_pods"] == plant.INSTANCES, application


def back_up_the_gallery(site: Site) -> None:
    lab = site.lab
    outputs = []
    with ExitStack() as stack:
        measurements = [
            stack.enter_context(pauses.measured(lab.machine(node), {name: gallery.container(lab, name)}))
            for name, node in gallery.NODES.items()
        ]
        for _ in range(BACKUPS):
            command = ("nodebake", "backup", "volumes", *gallery.CLAIMS.values())
            outputs.append(lab.machine("control-1").run(*command, timeout=BOOT).stdout)
    seconds = {name: durations for measurement in measurements for name, durations in measurement.items()}
    report(f"pauses in seconds: {seconds}")
    rows = [gallery.check_copies(lab, output, TARGET) for output in outputs]
    assert rows == sorted(set(rows)), "the application has not written between two backups"
    report(f"{len(rows)} backups from one instant, with {rows[0]} to {rows[-1]} rows")
    assert all(max(seconds[name]) <= 1 for name in gallery.NODES), seconds


def reboot(site: Site) -> None:
    rebooted = []
    command = ThreadPoolExecutor(1).submit(site.run, "reboot --yes")

    def power_on_until_done() -> bool:
        for machine in site.lab.machines.values():
            if machine.wants_reboot:  # a container stays off
                machine.power_on()
                rebooted.append(machine.name)
        return command.done()

    site.lab.wait(power_on_until_done, WHOLE, "all machines have rebooted")
    command.result()
    assert sorted(rebooted) == sorted(site.lab.machines)
    site.check()


def upgrade(site: Site) -> None:
    """No object of the database's namespace changes, but its claims are cloned."""
    site.copy_started = time.time()
    site.run(f"update {last_bundle(site.lab.build)} --yes")
    site.version = plant.NEW
    site.check()
    for name, pod in plant.instances(site.lab).items():
        clone = find_clone(site.lab, pod["spec"]["nodeName"], f"{plant.NAMESPACE}/{name}")
        assert (clone / "pgdata/PG_VERSION").exists()
    clones = {name: find_clone(site.lab, node, gallery.CLAIMS[name]) for name, node in gallery.NODES.items()}
    report(f"the clones are from one instant, with {gallery.check_instant(clones['rows'], clones['files'])} rows")


def find_clone(lab: Lab, node: str, claim: str) -> Path:
    """Return the directory that the update has set aside for NAMESPACE/CLAIM."""
    set_aside = Path(f"/proc/{lab.machine(node).pid}/root/srv/volumes/claims/.nodebake")
    [clone] = set_aside.glob(f"*_{claim.replace('/', '_')}/before-*")
    return clone


def roll_back(site: Site) -> None:
    """The rollback waits for the database, which needs an administrator's help with this version of the operator."""
    command = ThreadPoolExecutor(1).submit(on_workstation, site.lab, ROLL_BACK)
    site.lab.wait(lambda: command.done() or plant.is_managed_by(site.lab, plant.OLD), WHOLE, "the old operator runs")
    assert not command.done(), command.result()
    plant.return_the_token(site.lab)
    command.result()
    site.version = plant.OLD
    site.check()


def roll_back_with_data(site: Site) -> None:
    on_workstation(site.lab, f"{ROLL_BACK} --with-data")
    site.check(is_from_copy=True)


def lose_a_replica(site: Site) -> None:
    """Run the command that status prints, and then the one in its plan."""
    lab = site.lab
    primary = plant.primary(lab)
    name, pod = next((name, pod) for name, pod in plant.instances(lab).items() if name != primary)
    volume = checks.get(lab, "-n", plant.NAMESPACE, "pvc", name)["spec"]["volumeName"]
    path = checks.get(lab, "pv", volume)["spec"]["local"]["path"]
    machine = lab.machine(pod["spec"]["nodeName"])
    machine.run("mv", path, "/srv/volumes/lost")
    lab.kubectl("-n", plant.NAMESPACE, "delete", "pod", name, timeout=BOOT)

    def remedies() -> list[str]:
        problems = json.loads(machine.run("nodebake status --json", check=False).stdout)["problems"]
        return re.findall(rf"{plant.NAMESPACE}/{name} is gone\. Run: (.*)", "\n".join(problems))

    [remedy] = lab.wait(remedies, BOOT, "status names the lost volume")
    [rebuild] = re.findall("have a new one built: (.*)", on_workstation(lab, remedy, ExitCode.FAILURE))
    on_workstation(lab, rebuild)
    site.check()
    wait_healthy(machine)


def fail_over(site: Site) -> None:
    """The last backup then names a primary that has become a replica."""
    lab = site.lab
    former = plant.primary(lab)
    lab.kubectl("-n", plant.NAMESPACE, "delete", "pod", former, "--now", timeout=BOOT)
    lab.wait(lambda: plant.primary(lab) != former, BOOT, "another instance is the primary")
    site.check()


def restore_with_kept_data(site: Site) -> None:
    site.copy_started = time.time()  # a restore ends with a new backup
    delete_and_restore(site, "--keep-data")
    site.check()


def restore_from_the_copy(site: Site) -> None:
    delete_and_restore(site)
    site.check(is_from_copy=True)
    on_workstation(site.lab, "kubectl nodebake status --cluster --strict")


def delete_and_restore(site: Site, *options: str) -> None:
    site.lab.kubectl("delete", "namespace", plant.NAMESPACE, timeout=BOOT)
    output = site.run(" ".join(["restore namespace", plant.NAMESPACE, "--yes", *options]))
    assert f"The namespace {plant.NAMESPACE} is restored" in output, output
