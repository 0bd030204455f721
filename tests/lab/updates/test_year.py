"""One site with a PostgreSQL chart goes through a year of updates and accidents, in the lab of `doit lab`.

The database has no annotation. A client writes to it all the time, and each step checks which writes it may lose.
"""

# ruff: noqa: S608 - the statements have no outside input

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from nodebake.builder.lab import host
from nodebake.builder.lab.host import wait
from tests.lab.applications import notes
from tests.lab.applications.releases import Release, helm_charts
from tests.lab.harness.drill import Drill, drill
from tests.lab.harness.scenario import BOOT, Baker, report, run_steps
from tests.lab.updates import customer
from tests.support.applications.charts import publish_helm
from tests.support.builder import cluster_files
from tests.support.builder.doit_runs import last_bundle
from tests.support.manual import runbook

CLUSTER = "year"
PLANE = "control-1"
WORKER = "worker-1"
NAMESPACE = "shop"
CLAIM = f"{NAMESPACE}/data-notes-database-0"
PORT = 30080
STATUS = "kubectl nodebake status --cluster --strict"
FOLLOWING_S = 10  # the timer may start a backup before an update's command has seen the end of the rollout
BYSTANDER = Release("web", "web", namespace="other")
MOUNT_UNIT = """\
[Unit]
ConditionHost=control-1
[Mount]
What=LABEL=backups
Where=/mnt/backups
[Install]
WantedBy=multi-user.target
"""
TARGET = """\
kubernetes: {etcd: {backupTarget: {path: /mnt/backups}}}
operatingSystem:
  files: [{path: /etc/systemd/system/mnt-backups.mount, source: mnt-backups.mount}]
  units: [mnt-backups.mount]
acknowledgedWarnings: []
"""


@dataclass(frozen=True)
class Version:
    """A version of the application. Each note records the number of the version that has written it."""

    number: int
    migrations: tuple[str, ...]
    columns: str

    @property
    def release(self) -> Release:
        values = {
            "migrations": self.migrations,
            "query": f"SELECT {self.columns} FROM notes LIMIT 1",
            "api": {
                "nodePort": PORT,
                "statement": f"INSERT INTO notes VALUES (:number, {self.number}) RETURNING {self.columns} \\gset",
            },
        }
        return Release("notes", "notes", values, NAMESPACE)


FIRST = Version(1, ("CREATE TABLE notes (number int PRIMARY KEY, version int)",), "number")
SECOND = Version(2, (*FIRST.migrations, "ALTER TABLE notes ADD COLUMN author text DEFAULT 'Ada'"), "author")
BAD = Version(3, (*SECOND.migrations, "ALTER TABLE notes DROP COLUMN author"), "number")
CORRECTED = Version(4, (*SECOND.migrations, "ALTER TABLE notes ADD COLUMN editor text"), "author, editor")


@dataclass
class Site:
    """The lab, and what later steps compare with.

    Attributes:
        log: The output of customer.py.
        password: The password that the chart has generated.
        given_up: The acknowledged writes that earlier steps were allowed to lose, and have lost.
        saved_at: A time before the copy that the next repair uses. No earlier write may be lost.
        accident_at: A time after which no write may be lost.
    """

    lab: Drill
    log: Path
    password: str = ""
    given_up: set[int] = field(default_factory=set)
    saved_at: float = 0
    accident_at: float = 0

    def kubectl(self, *words: str) -> str:
        return self.lab.kubectl(f"--namespace={NAMESPACE}", *words)

    def sql(self, statement: str) -> list[str]:
        """Return the rows of a statement that the application runs, with the password from its Secret."""
        return self.kubectl("exec", "deployment/notes", "--", "psql", "-Atc", statement).splitlines()

    def status(self) -> dict[str, Any]:
        """Return the cluster's status after a login, which is faster than the plug-in."""
        command = [self.lab.build / "lab/shell", PLANE, "nodebake", "status", "--cluster", "--json"]
        result = host.run(command, check=False)
        if not result.stdout.startswith("{"):
            raise host.LabError(result.stdout + result.stderr)
        return dict(json.loads(result.stdout))


def test_a_site_with_a_database_goes_through_a_year(bake: Baker, tmp_path: Path) -> None:
    with drill(bake.project, CLUSTER) as lab:
        site = Site(lab, tmp_path / "writes.log")
        run_steps(bake, build)
        run_steps(site, install)
        with writing(site):
            run_steps(site, *YEAR)
        acknowledged = len(customer.acknowledged(site.log))
        report(f"{acknowledged} acknowledged writes, of which the restores have given up {len(site.given_up)}")


def build(bake: Baker) -> None:
    """Helm is the host's, so none is compiled."""
    folder = bake.project.clusters
    mirror = bake.project.root / "mirror"
    publish_helm(bake.project, mirror)
    notes.write_images(folder)
    bake.write(CLUSTER, helm_charts(folder, [FIRST.release, BYSTANDER]), "acknowledgedWarnings: [no-backup-target]")
    bake.run(CLUSTER, "binaries", f"mirror={mirror}")
    bake.run(CLUSTER)


def install(site: Site) -> None:
    site.lab.doit("lab")
    wait(lambda: site.sql("SELECT count(*) FROM notes"), 2 * BOOT, "the hook has created the table", interval=3)
    site.password = password(site)
    assert site.kubectl("get", "pod/notes-database-0", "--output=jsonpath={.spec.nodeName}") == WORKER
    wait_for_problems(site, "backup")
    assert "no backup target" in check_red(site)


@contextmanager
def writing(site: Site) -> Iterator[None]:
    command = site.lab.on_network(sys.executable, customer.__file__, f"http://192.168.10.21:{PORT}")
    with site.log.open("w") as log, subprocess.Popen(command, stdout=log) as process:
        try:
            yield
        finally:
            process.kill()


def set_up_a_target(site: Site) -> None:
    site.lab.file.with_name("mnt-backups.mount").write_text(MOUNT_UNIT)
    cluster_files.edit(site.lab.file, TARGET)
    site.lab.doit("lab:attach")
    update(site, FIRST)
    back_up(site)
    check_writes(site)


def migrate(site: Site) -> None:
    update(site, SECOND)
    check_application(site, SECOND)
    check_writes(site)


def ship_a_bad_migration(site: Site) -> None:
    """Nothing in the cluster can know that the dropped column was needed, so the update succeeds."""
    site.saved_at = update(site, BAD)
    assert site.sql("SELECT 1 FROM information_schema.columns WHERE column_name = 'author'") == []
    check_application(site, BAD)
    check_writes(site)


def undo_it_with_its_data(site: Site) -> None:
    started = time.time()
    output = site.lab.workstation("kubectl nodebake update rollback --with-data --canary=5", answer="y")
    site.accident_at = time.time()
    report(f"the rollback with data: {site.accident_at - started:.0f} s")
    assert CLAIM in output and "finished rolling back" in output
    check_application(site, SECOND)
    check_writes(site, may_lose=True)
    assert not site.sql(f"SELECT number FROM notes WHERE version = {BAD.number}"), "the new code ran on the old data"
    errors = customer.errors(site.log, since=started)
    assert not [error for error in errors if '"author"' in error], "the old code ran on the migrated data"
    check_set_aside(site)


def delete_the_namespace(site: Site) -> None:
    """The timer's next run finds the application gone, and must not hide the last good restore point."""
    back_up(site)
    delete_namespace(site)
    run_the_timer(site)
    assert f"kubectl nodebake restore namespace {NAMESPACE}" in check_red(site)


def restore_the_namespace(site: Site) -> None:
    output = restore_namespace(site)
    assert "--keep-data" in output, "the plan must mention the newer data that the deletion has set aside"
    check_writes(site, may_lose=True)
    check_set_aside(site)


def delete_it_again_and_keep_the_data(site: Site) -> None:
    delete_namespace(site)
    assert f"kubectl nodebake restore namespace {NAMESPACE}" in check_red(site)
    site.saved_at = time.time()
    restore_namespace(site, "--keep-data")
    check_writes(site)


def lose_all_disks(site: Site) -> None:
    """The last backup is the one that the restore has taken. The newest ISOs have the withdrawn migration."""
    lab = site.lab
    lab.project.doit(f"cluster={lab.file}")
    lab.doit("lab:lose", "--all")
    site.accident_at = time.time()
    lab.doit("lab:start")
    wait(lambda: "earlier installation" in lab.console(PLANE), BOOT, "the console says why it waits", interval=2)
    ready = ("rollout", "status", "--namespace=kube-system", "--timeout=60s", "deployment/coredns")
    wait(lambda: lab.kubectl(*ready), BOOT, "the add-ons run", interval=3)
    wait(lambda: lab.kubectl("wait", "--for=condition=Ready", f"node/{WORKER}"), BOOT, "the worker joins", interval=3)
    assert "nodebake restore site" in check_red(site)
    assert not site.kubectl("get", "statefulsets,deployments,pods", "--output=name"), "the site opens an empty shop"


def restore_the_site(site: Site) -> None:
    plan = site.lab.login(PLANE, "nodebake restore site --dry-run")
    [empty_cluster] = re.findall(r"ENDS the etcd cluster (\w+)", plan)
    output = site.lab.login(PLANE, "nodebake restore site", answer=empty_cluster)
    assert CLAIM in output and "The site is restored" in output
    check_application(site, SECOND)
    check_writes(site, may_lose=True)


def update_again(site: Site) -> None:
    """The migration tool runs the corrected third migration only if the data lacks the bad one."""
    update(site, CORRECTED)
    site.saved_at = time.time()
    check_application(site, CORRECTED)
    check_writes(site)


def see_the_next_backup(site: Site) -> None:
    """Nobody asks for this backup. It is due because of the update."""
    run_the_timer(site)
    status = site.status()
    [application] = [entry for entry in status["applications"] if entry["namespace"] == NAMESPACE]
    for saved in (application["last_good_copy"], status["etcd_backup"]):
        assert datetime.fromisoformat(saved).timestamp() > site.saved_at - FOLLOWING_S, status
    assert CLAIM in site.lab.workstation("kubectl nodebake backup list")
    check_green(site)
    check_writes(site)


YEAR = (
    set_up_a_target,
    migrate,
    ship_a_bad_migration,
    undo_it_with_its_data,
    delete_the_namespace,
    restore_the_namespace,
    delete_it_again_and_keep_the_data,
    lose_all_disks,
    restore_the_site,
    update_again,
    see_the_next_backup,
)


def update(site: Site, version: Version) -> float:
    """Build and install an update. Return the time at which the command has started on site."""
    lab = site.lab
    helm_charts(lab.file.parent, [version.release])  # rewrites the values file
    lab.project.doit(f"cluster={lab.file}", "update")
    started = time.time()
    assert "finished" in lab.workstation(f"kubectl nodebake update {last_bundle(lab.build)} --canary=5", answer="y")
    return started


def back_up(site: Site) -> None:
    site.saved_at = time.time()
    output = site.lab.workstation("for what in volumes '' upload; do kubectl nodebake backup $what; done")
    assert f"{CLAIM}: copy" in output and "not consistent" not in output
    check_green(site)


def run_the_timer(site: Site) -> None:
    """Start the scheduled run now, instead of within five minutes. The first start may only join a running one."""
    site.lab.login(PLANE, "systemctl start nodebake-copies.service; systemctl start nodebake-copies.service")


def delete_namespace(site: Site) -> None:
    site.lab.workstation(f"kubectl delete namespace {NAMESPACE}")
    site.accident_at = time.time()


def restore_namespace(site: Site, option: str = "") -> str:
    """Restore the application, and assert that no hook runs and that the other application is left alone."""
    pods = ("get", "pods", f"--namespace={BYSTANDER.namespace}", "--output=jsonpath={.items[*].metadata.uid}")
    bystander = site.lab.kubectl(*pods)
    last_step = runbook.steps("restore-a-namespace")[-1]
    output = site.lab.workstation(f"{last_step.commands.replace('NAME', NAMESPACE).strip()} {option}", answer="y")
    assert f"The namespace {NAMESPACE} is restored" in output
    assert site.sql("SELECT 1"), "the command has ended before the application works"
    assert not site.kubectl("get", "jobs", "--output=name")
    assert bystander and site.lab.kubectl(*pods) == bystander
    check_application(site, SECOND)
    return output


def password(site: Site) -> str:
    return site.kubectl("get", "secret/notes", "--output=jsonpath={.data.password}")


def check_application(site: Site, version: Version) -> None:
    """Assert that this version runs on its own schema and with the first password, and that status is green."""
    check_green(site)
    assert password(site) == site.password
    assert site.sql("SELECT version, dirty FROM schema_migrations") == [f"{len(version.migrations)}|f"]
    wait_for_a_write(site)
    assert site.sql("SELECT version FROM notes ORDER BY number DESC LIMIT 1") == [str(version.number)]


def wait_for_a_write(site: Site) -> None:
    now = time.time()
    wait(lambda: any(write.sent > now for write in customer.acknowledged(site.log)), 60, "a write succeeds", interval=1)


def check_writes(site: Site, *, may_lose: bool = False) -> None:
    """Assert that the database has each acknowledged write.

    Args:
        may_lose: Whether this step may lose one unbroken series of writes between `saved_at` and `accident_at`.
    """
    wait_for_a_write(site)
    expected = [write for write in customer.acknowledged(site.log) if write.number not in site.given_up]
    stored = set(map(int, site.sql("SELECT number FROM notes")))
    lost = [write for write in expected if write.number not in stored]
    report(f"{len(expected) + len(site.given_up)} writes are acknowledged so far, and this step has lost {len(lost)}")
    assert not stored & site.given_up, "data that an earlier restore has replaced is back"
    if lost:
        assert may_lose, lost
        assert site.saved_at <= lost[0].answered and lost[-1].sent <= site.accident_at, (site, lost[0], lost[-1])
        assert not [number for number in stored if lost[0].number < number < lost[-1].number], "the data has gaps"
    site.given_up |= {write.number for write in lost}


def check_set_aside(site: Site) -> None:
    """Assert that the worker keeps data that never expires."""
    [worker] = [machine for machine in site.status()["machines"] if machine["name"] == WORKER]
    assert any(entry["days_left"] is None for entry in worker["set_aside"]["entries"]), worker


def wait_for_problems(site: Site, *kinds: str) -> None:
    """Wait until status has only these problems. Machines report with a delay, and pods have to be stable."""

    def has_settled() -> bool:
        problems = site.status()["problems"]
        if tuple(problem["kind"] for problem in problems) != kinds:
            raise host.LabError(json.dumps(problems, indent=2))
        return True

    wait(has_settled, 120, "status has settled", interval=3)


def check_green(site: Site) -> None:
    wait_for_problems(site)
    site.lab.workstation(STATUS)


def check_red(site: Site) -> str:
    """Assert that status fails at once, and return its screen."""
    screen = site.lab.workstation(STATUS, exit_code=1)
    assert "All machines are healthy" not in screen and site.status()["problems"]
    return screen
