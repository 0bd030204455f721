"""Lose one machine with a database of 2 GB, restore the site, and compare with plain restic."""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.protocol import paths
from tests.bench import table
from tests.bench.comparison import RESULTS
from tests.bench.measure import Goal, sync_pending
from tests.lab import bank, checks, lost_site
from tests.lab.lost_site import MOUNT_POINT, Site
from tests.lab.scenario import Baker
from tests.lab.updates import WHOLE

SCALE = 135  # of pgbench, whose tables take about 15 MB for each unit
GOAL_S = 30 * 60
RESTIC = f"{paths.PROGRAMS}/restic --no-cache --password-file={paths.ETCD_BACKUP_KEY} --repo={MOUNT_POINT}/plain"


def main(build_host: str, scale: int = SCALE) -> None:
    """Print the times, and write them to build/bench/restore.md. Exit with an error if a goal is missed."""
    host.prepare()
    RESULTS.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder,
        lost_site.installed(Baker(Path(folder, "project")), "offsite") as site,
    ):
        lost_site.set_up_disk(site)
        site.plane.run("systemctl stop nodebake-copies.timer nodebake-copies.service")  # the measured copy is the first
        bank.create(site.lab, scale)
        bank.sql(site.lab, "CHECKPOINT")
        backup_s = timed(site, "nodebake backup volumes")
        lost_site.add_image_and_secret(site)
        lost_site.back_up(site)
        site_s = lose_and_restore(site)
        lost_site.check_restored(site)

        site.plane.run("systemctl stop nodebake-copies.timer nodebake-copies.service")
        site.lab.kubectl("scale", "statefulset/bank", "--replicas=0")
        site.lab.kubectl("wait", "--for=delete", "pod/bank-0", "--timeout=120s", timeout=130)
        restore_s = timed(site, f"nodebake restore {bank.CLAIM} --yes")
        size, plain_backup_s, plain_restore_s = plain_restic(site)
    goals = [
        Goal("from empty disks to a serving database", site_s, GOAL_S, 1, "30 minutes"),
        Goal("back up the claim", backup_s, plain_backup_s, 2, "restic backup"),
        Goal("restore the claim", restore_s, plain_restore_s, 2, "restic restore"),
    ]
    text = "\n".join([*table.rows(goals), "", f"{size / 1e9:.2f} GB in the volume; {build_host}", ""])
    (RESULTS / "restore.md").write_text(text)
    print(text, end="")
    if not all(goal.met for goal in goals):
        sys.exit(1)


def lose_and_restore(site: Site) -> float:
    """Return the seconds from power-on until the command has ended and the database answers with its data."""
    lost_site.lose_all_disks(site)
    sync_pending()
    started = time.monotonic()
    empty_cluster = lost_site.bootstrap_empty_cluster(site)
    lost_site.follow_the_runbook(site, lambda: lost_site.attach_disk(site), MOUNT_POINT, empty_cluster)
    bank.wait_ready(site.lab)
    assert bank.transactions(site.lab) in site.saved
    return time.monotonic() - started


def plain_restic(site: Site) -> tuple[int, float, float]:
    """Return the bytes of the restored volume, and the seconds for its files to and from a new repository."""
    claim = checks.get(site.lab, "pvc", bank.CLAIM.partition("/")[2])
    directory = checks.get(site.lab, "pv", claim["spec"]["volumeName"])["spec"]["local"]["path"]
    size = int(site.plane.run("du", "--summarize", "--bytes", directory).stdout.split()[0])
    site.plane.run(f"{RESTIC} init")
    backup_s = timed(site, f"{RESTIC} backup {directory}")
    return size, backup_s, timed(site, f"{RESTIC} restore latest --target={directory}.plain && sync -f {directory}")


def timed(site: Site, command: str) -> float:
    sync_pending()
    started = time.monotonic()
    site.plane.run(command, timeout=WHOLE)
    return time.monotonic() - started
