"""Test that machines with empty disks repair etcd with their ISO and power alone, and that backups bring it back."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from datetime import date, timedelta
from pathlib import Path

import pytest

from recipes.agent.protocol import paths
from recipes.lab.lab import Lab
from tests.conftest import Project
from tests.lab import checks, workload
from tests.lab.checks import Clock
from tests.lab.operators import Operator
from tests.lab.scenario import BOOT, Baker, advised_command, etcdctl, power_on, report_times, switched_on
from tests.lab.test_apply import status

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=["stacked", "separate"])
def lab(bake: Baker, request: pytest.FixtureRequest) -> Iterator[Lab]:
    with switched_on(bake, request.param) as lab:
        checks.wait_ready(lab, BOOT, None, power_on(lab))
        checks.wait_installed(lab, BOOT)
        checks.apply(lab, *workload.web())
        checks.wait_pods(lab, "app=web", 1)
        file = lab.cluster.file  # all repairs use ISOs whose time has passed
        file.write_text(f"{file.read_text()}installBy: {date.today() - timedelta(days=2)}\n")
        assert "installBy has passed" in bake(request.param).doit(f"cluster={file}").stdout
        yield lab


def etcd_machines(lab: Lab) -> list[str]:
    return [node.name for node in lab.cluster.etcd_members]


def web_containers(lab: Lab) -> set[str]:
    return set(lab.machine("worker-1").run("bash", "-lc", "crictl ps -q --name=^main$").stdout.split())


def replace_disks(lab: Lab, names: list[str]) -> Clock:
    for name in names:
        lab.machine(name).crash()
    for name in names:
        lab.reinstall(name)
    return power_on(lab, *names)


def wait_healed(lab: Lab, clock: Clock) -> None:
    """Wait until all members vote, and until controllers and the kubelet act on a new object."""
    checks.wait_installed(lab, BOOT)
    machine = lab.machine(etcd_machines(lab)[0])
    lab.wait(lambda: etcdctl(machine, "member list").count(":2379, false") == 3, 60, "three members vote")
    clock.mark("healed")
    job = ("create", "job", "probe", f"--image={workload.IMAGE}", "--", "busybox", "true")
    lab.wait(lambda: lab.kubectl(*job), 120, "the API accepts a Job")
    lab.wait(lambda: checks.get(lab, "job/probe")["status"].get("succeeded"), BOOT, "the Job has run")
    clock.mark("a new pod has run")
    lab.kubectl("delete", "job/probe")
    checks.wait_ready(lab, BOOT)
    report_times(clock)


@pytest.mark.parametrize("lost", [1, 2])
def test_members_with_empty_disks_heal(lab: Lab, lost: int) -> None:
    lab.kubectl("create", "configmap", f"before-{lost}")
    containers = web_containers(lab)
    wait_healed(lab, replace_disks(lab, etcd_machines(lab)[:lost]))
    lab.kubectl("get", "configmap", f"before-{lost}")
    assert web_containers(lab) == containers != set()


def test_a_backup_brings_the_cluster_back_after_all_members_lost_their_disks(
    lab: Lab, lab_project: Project, tmp_path: Path
) -> None:
    lab.kubectl("create", "secret", "generic", "before", "--from-literal=key=value")
    plane = lab.machine("control-1")
    containers = web_containers(lab)
    plane.run("systemctl start nodebake-backup")
    newest = status(plane)["backups"].split()[-1]
    shutil.copyfile(f"/proc/{plane.pid}/root{newest}", tmp_path / "backup")
    lab.kubectl("create", "secret", "generic", "after")
    replace_disks(lab, etcd_machines(lab))
    machine = lab.machine(etcd_machines(lab)[1])
    assert "nodebake restore" in advised_command(machine, "has been a node of this cluster")
    shutil.copyfile(tmp_path / "backup", f"/proc/{machine.pid}/root/root/backup")
    clock = Clock()
    done = dict.fromkeys((1, 2, 4))
    Operator(lab, lab_project).follow("restore-etcd-from-a-backup", machine.name, done, FILE="/root/backup")
    clock.mark("restored")
    wait_healed(lab, clock)
    assert [secret["data"] for secret in checks.items(lab, "secrets")] == [{"key": "dmFsdWU="}]
    assert web_containers(lab) == containers != set()


def test_a_running_cluster_goes_back_to_a_backup(lab: Lab, lab_project: Project) -> None:
    machine = lab.machine(etcd_machines(lab)[2])
    Operator(lab, lab_project).follow("back-up-etcd", machine.name, {2: None})
    lab.kubectl("delete", "daemonset/web", "--cascade=foreground")
    clock = Clock()
    machine.run(f"nodebake restore --replace $(ls {paths.ETCD_BACKUPS}/*.age | tail -1)", timeout=BOOT)
    clock.mark("restored")
    wait_healed(lab, clock)
    lab.wait(lambda: web_containers(lab), 120, "the deleted workload runs again")
