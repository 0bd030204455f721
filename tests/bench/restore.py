"""Lose one machine with a database of 2 GB, and restore the site."""

import sys
import tempfile
import time
from pathlib import Path

from nodebake.builder.lab import host
from tests.bench import table
from tests.bench.comparison import RESULTS
from tests.bench.measure import Goal, sync_pending
from tests.lab.backup import bank, lost_site
from tests.lab.backup.lost_site import MOUNT_POINT, Site
from tests.lab.harness.scenario import Baker

SCALE = 135  # of pgbench, whose tables take about 15 MB for each unit
GOAL_S = 30 * 60


def main(build_host: str, scale: int = SCALE) -> None:
    """Print the times, and write them to build/bench/restore.md. Exit with an error if a goal is missed."""
    host.prepare()
    RESULTS.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder,
        lost_site.installed(Baker(Path(folder, "project")), "offsite") as site,
    ):
        lost_site.set_up_disk(site)
        bank.create(site.lab, scale)
        lost_site.add_image_and_secret(site)
        lost_site.back_up(site)
        site_s = lose_and_restore(site)
        lost_site.check_restored(site)
    goals = [Goal("from empty disks to a serving database", site_s, GOAL_S, 1, "30 minutes")]
    text = "\n".join([*table.rows(goals), "", build_host, ""])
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
