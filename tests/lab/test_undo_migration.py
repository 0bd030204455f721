"""An update drops a column, and the operator gets it back with the commands that the rollback prints."""

from __future__ import annotations

import re
from dataclasses import dataclass

from tests.lab import bank
from tests.lab.checks import items
from tests.lab.lab import Lab
from tests.lab.releases import Release, helm_charts
from tests.lab.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.updates import on_workstation
from tests.support.charts import publish_helm
from tests.support.doit_runs import last_bundle

CLUSTER = "offsite"
MACHINE = "control-1"
MOUNT = "[Mount]\nWhat=tmpfs\nType=tmpfs\nWhere=/mnt/backups\n[Install]\nWantedBy=multi-user.target\n"
MIGRATION = Release("migration", "migration")
DROP_COLUMN = "ALTER TABLE pgbench_branches DROP COLUMN IF EXISTS manager"
ROLL_BACK = "kubectl nodebake update rollback --yes --timeout=180"


@dataclass
class Site:
    """The running cluster, and the state that later steps compare with.

    Attributes:
        transactions: The number of committed transactions before the update.
        copy: The ID of the update's copy.
        commands: The commands that the rollback has printed.
    """

    lab: Lab
    transactions: int = 0
    copy: str = ""
    commands: str = ""

    @property
    def update(self) -> str:
        return f"kubectl nodebake update {last_bundle(self.lab.build)} --yes --timeout=180"

    def has_column(self) -> bool:
        query = "SELECT 1 FROM information_schema.columns WHERE column_name = 'manager'"
        return bool(bank.sql(self.lab, query))


def test_a_dropped_column_returns_with_the_commands_of_the_rollback(bake: Baker) -> None:
    build_both_generations(bake)
    with switched_on(bake, CLUSTER) as lab:
        run_steps(Site(lab), install_the_bank, drop_the_column, roll_back, restore, update_without_the_target)


def build_both_generations(bake: Baker) -> None:
    mirror = bake.project.root / "mirror"
    publish_helm(bake.project, mirror)
    write_cluster(bake, MIGRATION)
    bake.run(CLUSTER, "binaries", f"mirror={mirror}")
    bake.run(CLUSTER)
    write_cluster(bake, MIGRATION.with_values(statement=DROP_COLUMN))
    output = bake.run(CLUSTER, "update", "since=1")
    assert "and the backup target" in output, output


def write_cluster(bake: Baker, release: Release) -> None:
    folder = bake.project.clusters
    (folder / "backups.mount").write_text(MOUNT)
    bake.write(
        CLUSTER,
        "addons: {metricsServer: false, networkPolicy: false}",
        "kubernetes: {etcd: {backupTarget: {path: /mnt/backups}}}",
        "operatingSystem: {files: [{path: /etc/systemd/system/mnt-backups.mount, source: backups.mount}]}",
        "operatingSystem: {units: [mnt-backups.mount]}",
        *bank.write(folder),
        helm_charts(folder, [release]),
    )


def install_the_bank(site: Site) -> None:
    lab = site.lab
    install(lab)
    bank.create(lab)
    bank.sql(lab, "ALTER TABLE pgbench_branches ADD COLUMN manager text; UPDATE pgbench_branches SET manager = 'Ada'")
    lab.wait(lambda: len(items(lab, "secrets", "-l=owner=helm,status=deployed")), BOOT, "the release is installed")
    wait_healthy(lab.machine(MACHINE))


def drop_the_column(site: Site) -> None:
    """Only the release changes. The database is another workload of its namespace."""
    with bank.under_load(site.lab):
        site.transactions = bank.transactions(site.lab)
        output = on_workstation(site.lab, site.update)
    assert f"copied first, with its application's command: {bank.CLAIM}" in output, output
    [site.copy] = re.findall(rf"{bank.CLAIM}: copy (\w+) .*, consistent", output)
    assert not site.has_column()


def roll_back(site: Site) -> None:
    plan, _, result = on_workstation(site.lab, ROLL_BACK).partition("finished rolling back")
    site.commands = commands_in(result)
    assert f"--copy {site.copy}" in site.commands and commands_in(plan) == site.commands, plan + result
    assert not site.has_column(), "a rollback must not restore data unasked"


def restore(site: Site) -> None:
    on_workstation(site.lab, site.commands)
    assert bank.check(site.lab) >= site.transactions
    assert bank.sql(site.lab, "SELECT manager FROM pgbench_branches") == "Ada"
    wait_healthy(site.lab.machine(MACHINE))


def update_without_the_target(site: Site) -> None:
    """A rollback's plan needs no target. An update names the last good copy, and needs more than --yes."""
    lab = site.lab
    lab.machine(MACHINE).run("umount --lazy /mnt/backups")
    assert commands_in(on_workstation(lab, f"{ROLL_BACK} --dry-run")) == site.commands

    output = on_workstation(lab, f"{site.update} </dev/null", exit_code=1)
    assert "is not mounted" in output and "The last good copy is" in output, output
    assert site.has_column()

    on_workstation(lab, f"{site.update} <<<continue")
    assert not site.has_column()
    output = on_workstation(lab, f"{ROLL_BACK} --dry-run")
    assert f"{bank.CLAIM}: NOT COPIED" in output and not commands_in(output), output


def commands_in(output: str) -> str:
    return "\n".join(re.findall(r"(?m)^  (kubectl .*)", output))
