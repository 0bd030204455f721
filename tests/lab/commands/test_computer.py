"""Run the tutorial's lab on an ordinary computer, whose swap, control groups and AppArmor this host may lack."""

import re
import shlex

import pytest

from tests.conftest import Project
from tests.lab.commands.computer import PYTHON, Computer
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, report
from tests.lab.harness.virtual import USER
from tests.support.manual import runbook
from tests.support.samples import two_machines

pytestmark = pytest.mark.vm

CLUSTER = "cluster=recipes/clusters/tutorial.yaml"
DOIT = f"sudo env PYTHONPATH=$PWD/recipes {PYTHON} -m doit"
KUBECTL = ". build/tutorial/lab/activate && kubectl"
SHELL = "sudo build/tutorial/lab/shell control-1"
FIREWALL = """
table inet firewall {
    chain input {
        type filter hook input priority 0; policy drop
        iif lo accept; ct state established,related accept; tcp dport 22 accept
    }
    chain forward { type filter hook forward priority 0; policy drop; }
}
"""
# A lab must leave all this as it was.
STATE = """
swapon --show=NAME; nft list ruleset; ip route; sort /sys/kernel/security/apparmor/profiles
sysctl kernel.panic kernel.panic_on_oops vm.overcommit_memory net.ipv4.ip_forward net.netfilter.nf_conntrack_max
losetup; find /sys/fs/cgroup -name 'nodebake*'
"""


def build_tutorial(project: Project) -> None:
    [words] = re.findall(r"doit new \. (.+)", runbook.section("tutorial-your-first-cluster"))
    project.doit("new", "tutorial", *words.split())
    (project.root / "tutorial/tutorial.yaml").rename(project.clusters / "tutorial.yaml")
    project.remember("tutorial")
    project.doit(CLUSTER)


def test_the_tutorials_lab_runs_on_debian_with_swap(bake: Baker) -> None:
    """The computer also has a firewall that drops everything by default, and its user has the umask 077."""
    project = bake.project
    build_tutorial(project)
    with Lab(project.root, two_machines()) as lab:
        computer = Computer(lab.cluster.nodes[0], lab.folder / "computer", lab.namespaces, lab.switch)
        lab.machines[computer.name] = computer
        computer.install()
        computer.add(project)
        computer.power_on()
        computer.wait(lambda: computer.run("true"), BOOT, "SSH answers")
        computer.run("nft -f -", stdin=FIREWALL)
        before = computer.run(STATE).stdout
        assert "/swap" in before and "(enforce)" in before
        use_lab(computer, project)
        assert computer.run(STATE).stdout == before


def use_lab(computer: Computer, project: Project) -> None:
    def as_user(command: str) -> str:
        script = f"umask 077; cd {shlex.quote(str(project.root))} && {command}"
        return computer.run("runuser", "-u", USER, "--", "sh", "-c", script, timeout=BOOT).stdout

    output = as_user(f"{DOIT} lab {CLUSTER}")
    assert re.search("control-1 +Ready", output)
    report(re.findall("control-1: Ready .*", output)[0])
    computer.run("systemctl daemon-reload")  # systemd then applies its own choice of cgroup controllers again
    assert {"cpu", "cpuset", "memory", "pids"} <= {*as_user(f"{SHELL} cat /sys/fs/cgroup/cgroup.controllers").split()}
    as_user(f"{KUBECTL} rollout status --namespace=kube-system --timeout=10m deployment/coredns")
    computer.wait(lambda: as_user(f"{SHELL} nodebake status"), 60, "the machine is healthy")
    as_user("curl --insecure https://192.168.77.11:6443")
    assert "The lab has stopped." in as_user(f"{DOIT} lab:down {CLUSTER}")
