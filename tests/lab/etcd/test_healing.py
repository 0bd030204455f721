"""Test a cluster with external etcd, which loses its majority."""

from datetime import date, timedelta
from functools import partial

from tests.lab.harness import checks, workload
from tests.lab.harness.machine import Machine
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, etcdctl, install, power_on, run_steps, switched_on
from tests.lab.security import benchmark
from tests.support.builder.cluster_files import edit

# The checks of etcd's files, which kube-bench expects on the API server's machine.
ETCD_FILES = ("1.1.7", "1.1.8", "1.1.11", "1.1.12")


def test_external_etcd_is_hardened_and_is_recovered_after_two_members_lost_their_disks(bake: Baker) -> None:
    with switched_on(bake, "separate") as lab:
        install(lab)
        run_steps(Operator(lab, bake.project), run_the_cis_benchmark, replace_two_disks_after_install_by)


def run_the_cis_benchmark(operator: Operator) -> None:
    lab = operator.lab
    member = benchmark.assert_explained(
        lab, "etcd-1", "etcd", "master", selects=lambda check: check in ETCD_FILES or check.startswith("2.")
    )
    plane = benchmark.assert_explained(
        lab, "control-1", "master", "controlplane", "node", selects=lambda check: check not in ETCD_FILES
    )
    assert member == {"PASS": 11}
    assert member["PASS"] + plane["PASS"] >= 87


def replace_two_disks_after_install_by(operator: Operator) -> None:
    """All members must vote again, no object may be lost, and controllers and the kubelet must act on a new object."""
    lab = operator.lab
    checks.apply(lab, *workload.web())
    file = lab.cluster.file
    edit(file, f"media: {{installBy: {date.today() - timedelta(days=2)}}}")
    assert "installBy has passed" in operator.project.doit(f"cluster={file}", "since=1").stdout
    checks.wait_pods(lab, "app=web", 1)
    containers = checks.web_containers(lab)
    lost = ("etcd-1", "etcd-2")
    for name in lost:
        lab.machine(name).crash()
    for name in lost:
        lab.reinstall(name)

    power_on(lab, *lost)
    for machine in map(lab.machine, lost):
        machine.wait(partial(asks_for_recovery, machine), BOOT, "the console asks for a recovery")
    operator.follow("recover-etcd", "etcd-3", by_hand={1: None, 2: None})

    checks.wait_installed(lab, BOOT)
    member = lab.machine("etcd-1")
    lab.wait(lambda: etcdctl(member, "member list").count(":2379, false") == 3, 60, "three members vote")
    job = ("create", "job", "probe", f"--image={workload.IMAGE}", "--", "busybox", "true")
    lab.wait(lambda: lab.kubectl(*job), 120, "the API accepts a Job")
    lab.wait(lambda: checks.get(lab, "job/probe")["status"].get("succeeded"), BOOT, "the Job has run")
    assert checks.web_containers(lab) == containers


def asks_for_recovery(machine: Machine) -> bool:
    return "etcd has no majority, although all etcd machines answer" in machine.console
