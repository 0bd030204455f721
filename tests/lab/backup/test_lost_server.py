"""A cluster survives the loss of the control plane that has the virtual IP, a Deployment, and a database of 2 GB."""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
import yaml

from tests.lab.backup import bank
from tests.lab.backup.bank_client import Client
from tests.lab.harness import checks, workload
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT, Baker, install, report, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import on_workstation

pytestmark = pytest.mark.needs("psql", "curl")

CLUSTER = "loss"
WORKER = "worker-1"
SCALE = 135  # of pgbench, whose tables take about 15 MB for each unit
DEPLOYMENT_GOAL_S = 120
DATABASE_GOAL_S = 600
MOVE_S = 15  # longer than keepalived needs to move the address from a machine that refuses connections
MARK = "written-after-the-backup"


@dataclass
class Site:
    """The running cluster.

    Attributes:
        victim: The control plane that dies.
        copy_started: A time before the last backup, in seconds since 1970. Each restore ends with a backup.
        died: The time of the victim's death.
        command: The command that status has printed.
    """

    lab: Lab
    client: Client
    victim: str = ""
    copy_started: float = 0
    died: float = 0
    command: str = ""

    def advice(self, problem: str) -> str:
        """Wait until status names a problem, and return the command that ends that sentence."""

        def commands() -> list[str]:
            script = self.lab.workstation("kubectl nodebake status --cluster")
            output = " ".join(self.lab.namespaces.run(script, check=False, timeout=BOOT).stdout.split())
            return re.findall(rf"{problem}.*?(kubectl nodebake restore machine [\w-]+)", output)

        return self.lab.wait(commands, BOOT, f"status says: {problem}")[0]

    def check_only_later_writes_are_lost(self) -> None:
        lost = self.client.newly_lost()
        assert lost and lost[0] > self.copy_started, lost[:1]


def test_applications_survive_the_loss_of_a_server(bake: Baker) -> None:
    bank.write(bake.project.clusters)
    with switched_on(bake, CLUSTER) as lab:
        run_steps(lab, install_the_machines, create_the_database)
        site = Site(lab, Client(lab))
        run_steps(site, move_from_the_worker, lose_the_server, restore_the_database, return_repaired, empty_a_disk)
        run_steps(lab, stop_the_api_servers)


def install_the_machines(lab: Lab) -> None:
    for machine in lab.machines.values():
        attach_backup_disk(machine)
    install(lab)
    with only_on(lab, WORKER):
        checks.apply(lab, *workload.web_deployment())
        wait_web(lab, WORKER)


def create_the_database(lab: Lab) -> None:
    with only_on(lab, WORKER):
        checks.apply(lab, *yaml.safe_load_all(bank.MANIFEST.read_text()))
        bank.create(lab, SCALE)
    size = int(bank.sql(lab, "SELECT pg_database_size('bank')"))
    assert size > 2e9, size


def move_from_the_worker(site: Site) -> None:
    """Both applications go to the machine that has the virtual IP."""
    lab = site.lab
    site.copy_started = site.client.wait_write(time.time())
    site.victim = checks.wait_virtual_ip(lab)
    with only_on(lab, site.victim):
        output = on_workstation(lab, f"echo move | kubectl nodebake restore machine {WORKER}")
        lab.kubectl("delete", "pod", "--selector=app=web")
        wait_web(lab, site.victim)
    assert f"{WORKER}, which is alive" in output
    assert site.client.newly_lost() == []
    assert database_node(lab) == site.victim
    report(f"the move has stopped the database for {site.client.longest_gap():.0f} s")
    lab.kubectl("cordon", WORKER)  # from now on, the control planes have only each other


def lose_the_server(site: Site) -> None:
    lab = site.lab
    lab.kubectl("exec", "bank-0", "--", "touch", f"/data/{MARK}")
    site.client.wait_write(time.time())
    assert checks.owners_of_virtual_ip(lab) == [site.victim]
    assert fetch_web(lab) == site.victim
    site.died = time.time()
    lab.machine(site.victim).crash()

    def measure_deployment() -> float:
        wait_web(lab, *(lab.machines.keys() - {site.victim}))
        return time.time() - site.died

    with ThreadPoolExecutor(1) as pool:
        deployment = pool.submit(measure_deployment)
        checks.wait_virtual_ip(lab)
        report(f"the virtual IP has moved {time.time() - site.died:.0f} s after the loss")
        on_workstation(lab, "kubectl nodebake update")  # the victim's Node is still Ready
        report(f"the plug-in has answered {time.time() - site.died:.0f} s after the loss")
        site.command = site.advice(f"{site.victim} is offline")
        report(f"status has printed the command {time.time() - site.died:.0f} s after the loss")
    report(f"the Deployment has answered on the virtual IP {deployment.result():.0f} s after the loss")
    assert deployment.result() < DEPLOYMENT_GOAL_S


def restore_the_database(site: Site) -> None:
    lab = site.lab
    assert "not confirmed" in on_workstation(lab, f"{site.command} --yes </dev/null", exit_code=1)
    started = time.time()
    output = on_workstation(lab, f"echo {site.victim} | {site.command}")
    assert f"{site.victim}, which is dead" in output
    written = site.client.wait_write(started)
    report(f"the database has taken a write {written - started:.0f} s after the command's start")
    report(f"the database has taken a write {written - site.died:.0f} s after the loss")
    assert written - site.died < DATABASE_GOAL_S
    site.check_only_later_writes_are_lost()
    site.copy_started = started
    bank.check(lab)


def return_repaired(site: Site) -> None:
    """No pod reads the old data, and the virtual IP stays where it is."""
    lab = site.lab
    owner = checks.wait_virtual_ip(lab)
    pod = checks.get(lab, "pod", "bank-0")["metadata"]["uid"]
    machine = lab.machine(site.victim)
    machine.power_on()
    output = on_workstation(lab, f"{site.advice(f'{site.victim} is back')} --yes")
    [old_data] = re.findall(rf"The old data of {bank.CLAIM} is on {site.victim} in (\S+)", output)
    machine.run("test", "-e", f"{old_data}/{MARK}", "-a", "-s", f"{old_data}/postgresql/PG_VERSION")
    assert old_data.rpartition("/")[2] in machine.run("nodebake free", check=False, stdin="n\n").stdout

    lab.kubectl("exec", "bank-0", "--", "test", "!", "-e", f"/data/{MARK}")
    assert checks.get(lab, "pod", "bank-0")["metadata"]["uid"] == pod
    assert site.client.newly_lost() == []
    assert checks.owners_of_virtual_ip(lab) == [owner]
    with only_on(lab, site.victim):
        lab.kubectl("delete", "pod", "--selector=app=web")
        wait_web(lab, site.victim)
    wait_cluster_healthy(lab)


def empty_a_disk(site: Site) -> None:
    """The database's machine gets a new system disk."""
    lab = site.lab
    name = database_node(lab)
    lab.machine(name).crash()
    machine = lab.reinstall(name)
    attach_backup_disk(machine)
    install(lab, name)
    machine.wait(lambda: "is gone" in machine.run("nodebake status", check=False).stdout, BOOT, "status sees the loss")
    output = on_workstation(lab, f"kubectl nodebake restore machine {machine.name} --yes")
    assert f"{machine.name}, which has lost data" in output
    site.check_only_later_writes_are_lost()
    assert database_node(lab) == machine.name
    wait_cluster_healthy(lab)


def stop_the_api_servers(lab: Lab) -> None:
    """The virtual IP leaves a machine without the API, but only for a better one, and never for a short delay."""
    first = lab.machine(checks.wait_virtual_ip(lab))
    first.run("systemctl kill --signal=STOP kube-apiserver; sleep 8; systemctl kill --signal=CONT kube-apiserver")
    check_virtual_ip_stays(lab, first.name)

    stopped = time.monotonic()
    first.run("systemctl stop --no-block kube-apiserver")
    second = checks.wait_virtual_ip(lab, former=first.name)
    report(f"the virtual IP has left a stopped API server after {time.monotonic() - stopped:.0f} s")
    on_workstation(lab, "kubectl get --raw=/readyz")
    first.run("systemctl start kube-apiserver", timeout=BOOT)
    check_virtual_ip_stays(lab, second)

    planes = [lab.machine(node.name) for node in lab.cluster.control_planes]
    for machine in planes:
        machine.run("systemctl stop --no-block kube-apiserver")
    time.sleep(MOVE_S)
    check_virtual_ip_stays(lab, checks.wait_virtual_ip(lab))
    for machine in planes:
        machine.run("systemctl start --no-block kube-apiserver")
    for machine in lab.machines.values():
        wait_healthy(machine)


def attach_backup_disk(machine: Machine) -> None:
    if isinstance(machine, Container) and machine.takes_backup_disk:
        machine.attach_backup_disk("/mnt/backups")


@contextmanager
def only_on(lab: Lab, node: str) -> Iterator[None]:
    """Let only one node take new pods during the block, and all nodes afterwards."""
    lab.kubectl("cordon", *(lab.machines.keys() - {node}))
    yield
    lab.kubectl("uncordon", *lab.machines)


def database_node(lab: Lab) -> str:
    return str(checks.get(lab, "pod", "bank-0")["spec"]["nodeName"])


def fetch_web(lab: Lab) -> str:
    """Ask the NodePort on the virtual IP from outside the cluster, and return the node that has answered."""
    url = f"http://{lab.cluster.vip}:{workload.PORT}/"
    return lab.namespaces.run(["curl", "--silent", "--noproxy", "*", "--max-time", "2", url]).stdout.strip()


def wait_web(lab: Lab, *nodes: str) -> None:
    lab.wait(lambda: fetch_web(lab) in nodes, BOOT, f"the NodePort on the virtual IP answers from one of {nodes}")


def check_virtual_ip_stays(lab: Lab, owner: str) -> None:
    for _ in range(MOVE_S):
        assert checks.owners_of_virtual_ip(lab) == [owner]
        time.sleep(1)
    assert fetch_web(lab) in lab.machines


def wait_cluster_healthy(lab: Lab) -> None:
    script = lab.workstation("kubectl nodebake status --cluster >&2")
    lab.wait(lambda: lab.namespaces.run(script, timeout=BOOT), BOOT, "status finds no problem")
