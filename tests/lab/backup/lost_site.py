"""A site with a database that loses all its disks, and is restored from its first ISOs and its backup target."""

import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from nodebake.protocol import paths
from tests.lab.backup import bank
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.operators import Operator, Procedure
from tests.lab.harness.scenario import BOOT, Baker, install, power_on, switched_on, wait_healthy
from tests.support.builder import cluster_files

MOUNT_POINT = "/mnt/backups"
# Without the stop, the start would only wait for a run that the timer has begun earlier.
# After an update, the service may hold back a backup, which the command then uploads.
UPLOAD = (
    "systemctl reset-failed; systemctl stop nodebake-upload.service; systemctl start nodebake-upload.service"
    " && nodebake backup upload"
)
ADDED_IMAGE = "lab.local/added:1"


@dataclass
class Site:
    """A running site, whose first ISOs know no backup target.

    Attributes:
        saved: The range of the numbers of pgbench's transactions during the last backup.
    """

    lab: Lab
    bake: Baker
    saved: range = range(0)

    @property
    def plane(self) -> Machine:
        return self.lab.machine("control-1")

    @property
    def operator(self) -> Operator:
        return Operator(self.lab, self.bake.project)


@contextmanager
def installed(bake: Baker, cluster: str, database_node: str = "") -> Iterator[Site]:
    """Build and install a cluster with the database, and keep the control planes' ISOs."""
    bake.write(cluster, *bank.write(bake.project.clusters, database_node), "acknowledgedWarnings: [no-backup-target]")
    bake.run(cluster)
    with switched_on(bake, cluster) as lab:
        for node in lab.cluster.control_planes:
            shutil.copyfile(lab.build / f"seeds/{node.name}.iso", lab.folder / f"first-{node.name}.iso")
        install(lab)
        bank.wait_ready(lab)
        yield Site(lab, bake)


def set_up_target(site: Site, lines: Sequence[str], *others: Procedure) -> None:
    """Follow the manual's page with these lines for the cluster file, and other pages in the same update."""
    by_hand = {1: None, 2: lambda: cluster_files.edit(site.lab.cluster.file, *lines)}
    site.operator.follow_together(Procedure("set-up-a-backup-target", by_hand=by_hand), *others)
    wait_healthy(site.plane)


def set_up_disk(site: Site, *others: Procedure) -> None:
    """Give the only machine a backup disk."""
    attach_disk(site)
    target = f"kubernetes: {{etcd: {{backupTarget: {{path: {MOUNT_POINT}}}}}}}"
    set_up_target(site, [target, "acknowledgedWarnings: [unmounted-backup-target]"], *others)


def attach_disk(site: Site) -> None:
    assert isinstance(site.plane, Container)
    site.plane.attach_backup_disk(MOUNT_POINT)


def add_image_and_secret(site: Site) -> None:
    archive = workload.archive(site.lab.folder / "added.tar", ADDED_IMAGE)
    site.plane.run("nodebake", "images", "add", updates.carry(site.plane, archive))
    site.lab.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")


def back_up(site: Site) -> None:
    """Save everything while pgbench runs. Both uploads run in their unit, whose sandbox has to allow them."""
    with bank.under_load(site.lab):
        before = bank.transactions(site.lab)
        output = site.plane.run("nodebake backup volumes", timeout=updates.WHOLE).stdout
        site.saved = range(before, bank.transactions(site.lab) + 1)
    assert f"{bank.CLAIM}: copy" in output and "not consistent" not in output, output
    site.plane.run(f"nodebake backup && {UPLOAD}", timeout=BOOT)


def lose_all_disks(site: Site) -> None:
    """Leave all machines off, with empty disks. Control planes have their first ISOs, and workers their newest."""
    lab = site.lab
    for machine in lab.machines.values():
        machine.crash()
    for node in lab.cluster.nodes:
        machine = lab.reinstall(node.name)
        if node.role == "control-plane":
            machine.insert(lab.folder / f"first-{node.name}.iso")


def bootstrap_empty_cluster(site: Site) -> str:
    """Power all machines on, and return the ID of the etcd cluster that the control planes bootstrap."""
    power_on(site.lab)
    for node in site.lab.cluster.control_planes:
        checks.wait_machine_installed(site.lab.machine(node.name), BOOT)
    return site.plane.wait(lambda: site.plane.read(paths.ETCD_JOINED_CLUSTER), BOOT, "etcd has an ID").strip()


def follow_the_runbook(site: Site, attach: Callable[[], object] | None, *answers: str) -> str:
    """Restore the installed machines with these answers at the console, and return the output."""
    output = site.operator.follow("restore-a-site", by_hand={1: None, 2: attach}, ANSWER="\n".join(answers))
    print(output)
    return output


def check_restored(site: Site) -> None:
    """The database is intact and as old as its copy, and the Secret and the added image are back."""
    assert bank.check(site.lab) in site.saved
    assert checks.get(site.lab, "secret", "kept")["data"] == {"key": "dmFsdWU="}
    assert ADDED_IMAGE in site.plane.run("nodebake images").stdout
    for machine in site.lab.machines.values():
        wait_healthy(machine)
    site.plane.run(f"test ! -e {paths.SITE_RESTORE} -a ! -e {paths.TYPED_BACKUP_TARGET}")


def etcd_backups(site: Site) -> list[str]:
    """Return the names of etcd's backups at the target, the oldest first."""
    return re.findall(r"\S+\.age", site.plane.run("nodebake backup list").stdout)
