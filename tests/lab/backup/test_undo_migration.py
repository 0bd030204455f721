"""An update drops a column, and a rollback returns it from the clone on the node, without a backup target.

The test prints the seconds of a rollback with and without data. The claim has more than 2 GB.
"""

import time
from dataclasses import dataclass

from tests.lab.applications.releases import Release, helm_charts
from tests.lab.backup import bank
from tests.lab.harness.checks import items
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import on_workstation
from tests.support.applications.charts import publish_helm
from tests.support.builder.doit_runs import last_bundle

CLUSTER = "offsite"
MACHINE = "control-1"
MIGRATION = Release("migration", "migration")
WEB = Release("web", "web")
DROP_COLUMN = "ALTER TABLE pgbench_branches DROP COLUMN IF EXISTS manager"
ADD_COLUMN = "ALTER TABLE pgbench_branches ADD COLUMN manager text; UPDATE pgbench_branches SET manager = 'Ada'"
ROLL_BACK = "kubectl nodebake update rollback --yes --timeout=180"
ARCHIVE = "/data/postgresql/archive"
ARCHIVE_BYTES = 2 * 10**9


@dataclass
class Site:
    """The running cluster, and the state that later steps compare with.

    Attributes:
        transactions: The number of committed transactions before the update.
        seconds_without_data: The duration of the first rollback.
    """

    lab: Lab
    transactions: int = 0
    seconds_without_data: float = 0

    def has_column(self) -> bool:
        query = "SELECT 1 FROM information_schema.columns WHERE column_name = 'manager'"
        return bool(bank.sql(self.lab, query))

    def roll_back(self, options: str = "") -> tuple[str, float]:
        """Return the output and the seconds."""
        started = time.monotonic()
        output = on_workstation(self.lab, f"{ROLL_BACK} {options}")
        return output, time.monotonic() - started


def test_a_dropped_column_returns_without_a_backup_target(bake: Baker) -> None:
    build_both_generations(bake)
    with switched_on(bake, CLUSTER) as lab:
        steps = (install_the_bank, drop_the_column, roll_back, add_the_column, drop_the_column, roll_back_with_data)
        run_steps(Site(lab), *steps)


def build_both_generations(bake: Baker) -> None:
    mirror = bake.project.root / "mirror"
    publish_helm(bake.project, mirror)
    write_cluster(bake, MIGRATION, WEB.with_values(message="old"))
    bake.run(CLUSTER, "binaries", f"mirror={mirror}")
    bake.run(CLUSTER)
    write_cluster(bake, MIGRATION.with_values(statement=DROP_COLUMN), WEB.with_values(message="new"))
    bake.run(CLUSTER, "update", "since=1")


def write_cluster(bake: Baker, *releases: Release) -> None:
    folder = bake.project.clusters
    addons = "addons: {metricsServer: false, networkPolicy: false}"
    accepted = "acknowledgedWarnings: [no-backup-target]"
    bake.write(CLUSTER, addons, accepted, *bank.write(folder), helm_charts(folder, releases))


def install_the_bank(site: Site) -> None:
    lab = site.lab
    install(lab)
    bank.create(lab)
    add_the_column(site)
    rows = f"SELECT repeat('x', 999) FROM generate_series(1, {ARCHIVE_BYTES // 1000})"  # noqa: S608 - constants
    bank.sql(lab, f"COPY ({rows}) TO '{ARCHIVE}'")
    deployed = "-l=owner=helm,status=deployed"
    lab.wait(lambda: len(items(lab, "secrets", deployed)) == 2, BOOT, "the releases are installed")
    wait_healthy(lab.machine(MACHINE))


def add_the_column(site: Site) -> None:
    bank.sql(site.lab, ADD_COLUMN)


def drop_the_column(site: Site) -> None:
    """Only the releases change. The database is another workload of their namespace."""
    lab = site.lab
    with bank.under_load(lab):
        site.transactions = bank.transactions(lab)
        output = on_workstation(lab, f"kubectl nodebake update {last_bundle(lab.build)} --yes --timeout=180 </dev/null")
    assert "cloned first on its node" in output and "not saved" not in output, output
    assert not site.has_column()


def roll_back(site: Site) -> None:
    output, site.seconds_without_data = site.roll_back()
    assert f"can return: {bank.CLAIM}" in output and "update rollback --with-data" in output, output
    assert not site.has_column(), "a rollback must not restore data unasked"


def roll_back_with_data(site: Site) -> None:
    lab = site.lab
    output, seconds = site.roll_back("--with-data")
    print(f"a rollback takes {site.seconds_without_data:.0f} s without data, and {seconds:.0f} s with 2 GB")
    assert f"DATA RETURNS: {bank.CLAIM}" in output and "finished rolling back" in output, output
    assert bank.check(lab) >= site.transactions
    assert bank.sql(lab, "SELECT manager FROM pgbench_branches") == "Ada" and WEB.answer(lab) == "old"
    assert int(bank.sql(lab, f"SELECT (pg_stat_file('{ARCHIVE}')).size")) == ARCHIVE_BYTES
    wait_healthy(lab.machine(MACHINE))

    bank.sql(lab, "UPDATE pgbench_branches SET manager = 'Grace'")
    site.roll_back("--with-data")
    assert bank.sql(lab, "SELECT manager FROM pgbench_branches") == "Grace", "a repetition must keep new writes"
