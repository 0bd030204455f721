"""Helpers for tests of whole clusters: bake a cluster, switch it on, create load, report measurements."""

import base64
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest
import yaml

from nodebake.agent.status.first_boot import STEPS
from nodebake.builder.clusterfile import validation
from nodebake.protocol import paths
from tests.conftest import Project, copy_project
from tests.lab.harness import checks, rootfs, workload
from tests.lab.harness.checks import Clock, check_cluster, items, wait_installed, wait_ready
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.virtual import access
from tests.support.builder.cluster_files import dual_stack, merged

CLUSTERS = Path(__file__).parents[1] / "clusters"
BOOT = 300  # timeout in seconds until a cluster of containers is Ready
# What first boot prints on the console, in this order. STEPS begin when it has accepted the artifact.
MESSAGES = (
    "looking for this machine's artifact",
    "verifying ",
    "checking that this machine is",
    "copying and verifying the payload",
    "checking programs",
    *STEPS.values(),
)


class Debian13(Container):
    """A machine with its own Linux instead of the operating system image."""

    root = rootfs.CONTAINER

    def _mount_disk(self) -> None:
        self._mount_overlay(rootfs.obtain(self.root))


class Debian12(Debian13):
    """A machine with the distribution's older release."""

    root = replace(rootfs.CONTAINER, suite="bookworm")


class Debian14(Debian13):
    """A machine with the distribution's coming release."""

    root = replace(rootfs.CONTAINER, suite="forky")


class Baker:
    """Bake the cluster files of tests/lab/clusters in a new copy of the project.

    Attributes:
        project: The copy. The test may change it.
    """

    def __init__(self, folder: Path) -> None:
        self.project = copy_project(folder)
        self._baked: set[str] = set()
        workload.archive(self.project.clusters / "busybox.tar")

    def __call__(self, name: str) -> Project:
        """Bake a cluster, unless it is baked already. Return the project."""
        if name not in self._baked:
            self.write(name)
            self.run(name)
            self.project.share_choices(name)
        return self.project

    def dual_stack(self, name: str, *lines: str) -> None:
        """Bake a cluster with IPv6 and additional keys."""
        self.write(name, dual_stack((CLUSTERS / f"{name}.yaml").read_text()), *lines)
        self.run(name)
        self.project.share_choices(name)

    def write(self, name: str, *lines: str) -> Path:
        """Write a cluster file with additional keys into the project, and return its path."""
        file = self.project.clusters / f"{name}.yaml"
        file.write_text(merged((CLUSTERS / file.name).read_text(), access(), *lines))
        if name not in self._baked:
            self.project.remember(name)
        return file

    def run(self, name: str, *options: str) -> str:
        """Bake a cluster file that write() has written, and return doit's output."""
        self._baked.add(name)
        return self.project.doit(f"cluster=recipes/clusters/{name}.yaml", *options).stdout


@contextmanager
def temporary_baker(folder: Path) -> Iterator[Baker]:
    """Yield a Baker whose artifacts are removed after the block, also if the test fails. They take gigabytes."""
    baker = Baker(folder)
    try:
        yield baker
    finally:
        shutil.rmtree(baker.project.root / "build")


@pytest.fixture
def bake(tmp_path: Path) -> Iterator[Baker]:
    """A Baker for one test."""
    with temporary_baker(tmp_path / "project") as baker:
        yield baker


@contextmanager
def switched_on(
    bake: Baker,
    name: str,
    kind: type[Machine] = Container,
    other_kinds: Mapping[str, type[Machine]] = MappingProxyType({}),
) -> Iterator[Lab]:
    """Create a lab with all machines of this cluster. Their seeds are in the drives, but the machines are off.

    other_kinds: the classes of machines that differ from `kind`, by name
    """
    project = bake(name)
    cluster = validation.load(project.clusters / f"{name}.yaml", now=datetime.now(UTC))
    with Lab(project.root / "build" / name, cluster, kind) as lab:
        for node in cluster.nodes:
            lab.machine(node.name, other_kinds.get(node.name))
        yield lab


def report_times(clock: Clock) -> None:
    """Add the times of all milestones to the end of pytest's report."""
    report(
        "seconds since power-on: " + ", ".join(f"{milestone} {seconds}" for milestone, seconds in clock.reached.items())
    )


def report(measurement: str) -> None:
    """Add a measurement to the end of pytest's report, with the test's name."""
    name = os.environ["PYTEST_CURRENT_TEST"].rpartition("::")[2].partition(" ")[0]
    checks.measurements.append(f"{name}: {measurement}")


def run_steps[Subject](subject: Subject, *steps: Callable[[Subject], None]) -> None:
    """Call the steps of a test in order, and report the seconds of each step."""
    for step in steps:
        started = time.monotonic()
        step(subject)
        report(f"{step.__name__}: {time.monotonic() - started:.0f} s")


def install(lab: Lab, *names: str) -> None:
    """Switch machines on, all by default. Wait until their first boot has finished and their Nodes are Ready."""
    names = names or tuple(lab.machines)
    power_on(lab, *names)
    for name in names:
        checks.wait_machine_installed(lab.machine(name), BOOT)
    wait_ready(lab, BOOT, {node.name for node in lab.cluster.kubelets if node.name in names})


def power_on(lab: Lab, *names: str) -> Clock:
    clock = Clock()
    for name in names or tuple(lab.machines):
        lab.machine(name).power_on()
    return clock


def shorten_wait_for_network(machine: Machine) -> None:
    """Let a machine that gets no network configuration boot after 15 seconds instead of two minutes."""
    drop_in = "/etc/systemd/system/systemd-networkd-wait-online.service.d/90-lab.conf"
    machine.write(drop_in, "[Service]\nTimeoutStartSec=15\n")


def wait_console(machine: Machine, text: str) -> None:
    machine.wait(lambda: text in machine.console, BOOT, f"the console shows: {text}")


def wait_healthy(machine: Machine) -> None:
    """Wait until no installation is under way on a machine, and `nodebake status` finds no problem."""
    check = f"test -e {paths.INSTALLED} -a ! -e {paths.PENDING_ARTIFACT} && nodebake status >&2"
    machine.wait(lambda: machine.run(check), BOOT, "the machine is installed and healthy")


def check_status_fits(machine: Machine) -> None:
    """Wait until a machine is healthy, and assert that its status and a prompt fit a screen of 80 by 24."""
    wait_healthy(machine)
    lines = machine.run("nodebake status | fold --width=80").stdout.splitlines()
    report(f"status of {machine.name}: {len(lines)} lines")
    assert len(lines) < 24, "\n".join(lines)


def status(machine: Machine) -> dict[str, Any]:
    """Return the output of `nodebake status --json`. An unhealthy machine causes a LabError."""
    return dict(json.loads(machine.run("nodebake status --json").stdout))


def cut_power_at(machine: Machine, text: str) -> None:
    """Switch a machine on, and cut its power when its console shows a text, or when first boot is further."""
    before = len(machine.console)
    texts = [f"first-boot: {message}" for message in MESSAGES[MESSAGES.index(text) :]]
    machine.power_on()
    machine.wait(lambda: any(shown in machine.console[before:] for shown in texts), BOOT, f"the console shows: {text}")
    machine.crash()


def snapshot(machine: Machine) -> str:
    """Return a line for each file of the system and the artifact: path, size, time of change and inode.

    Files of workloads and logs are left out. Any write to a file changes its line.
    """
    return machine.run(
        "find /etc /usr /usr/local /opt /var/lib/nodebake /var/lib/nodebake-blobs /var/lib/nodebake-generations"
        " -xdev ! -type d -printf '%p %s %T@ %i\\n' | sort",
        timeout=120,
    ).stdout


def wait_settled(lab: Lab, clock: Clock) -> None:
    """Wait until the cluster is Ready, run all checks, and wait until first boot has finished on every machine.

    Then assert that no machine has sent anything to the outside.
    """
    wait_ready(lab, BOOT, None, clock)
    check_cluster(lab, clock)
    wait_installed(lab, 120)
    clock.mark("first boot finished")
    report_times(clock)
    checks.check_nothing_was_sent_outside(lab)


@dataclass
class Load:
    """The results of constant writes through a worker's load balancer, or through the virtual IP address.

    acknowledged: numbers of the writes that the API server acknowledged
    failed: time (seconds since 1970) and error of the others
    moments: times of the acknowledged writes, in order
    """

    acknowledged: set[int]
    failed: list[tuple[float, str]]
    moments: list[float] = field(default_factory=list)

    @property
    def longest(self) -> float:
        """The longest time between two acknowledged writes, in seconds."""
        return max(after - before for before, after in pairwise(self.moments))


@contextmanager
def writing(lab: Lab, name: str, token: str = "") -> Iterator[Load]:
    """Write to the API from this machine until the block ends. The results are complete after the block.

    token: a file on the machine with a token, which is used instead of the administrator's certificate
    """
    machine = lab.machine(name)
    load = Load(set(), [])
    config = yaml.safe_load((lab.build / "admin.conf").read_text())
    user = config["users"][0]["user"]
    cluster = config["clusters"][0]["cluster"]
    machine.run("mkdir -p -m 700 /run/writer")
    for file, value in (
        ("ca", cluster["certificate-authority-data"]),
        ("crt", user["client-certificate-data"]),
        ("key", user["client-key-data"]),
    ):
        machine.run(f"umask 077; cat >/run/writer/{file}", stdin=base64.b64decode(value).decode())
    program = (Path(__file__).parent / "writer.py").read_text()
    url = f"https://{lab.cluster.vip or '127.0.0.1'}:6443"
    credentials = [token] if token else ["/run/writer/crt", "/run/writer/key"]
    process = machine.start("python3", "-c", program, url, "/run/writer/ca", *credentials)
    reading = ThreadPoolExecutor(1).submit(process.communicate)  # a full pipe would stop the writer
    try:
        yield load
    finally:
        machine.run("pkill -f run/writer/[c]a", check=False)
        machine.run("rm -rf /run/writer")
        output, _ = reading.result(timeout=30)
    for line in output.splitlines():
        moment, number, outcome = line.split(" ", 2)
        if outcome == "ok":
            load.acknowledged.add(int(number))
            load.moments.append(float(moment))
        else:
            load.failed.append((float(moment), outcome))


def stored_writes(lab: Lab) -> set[int]:
    """Return the numbers of the writes of writing() that are in the cluster."""
    return {int(item["metadata"]["name"].removeprefix("write-")) for item in items(lab, "cm", "-l", "app=writer")}


def members(machine: Machine) -> list[list[str]]:
    """Return ID, state and name of each etcd member."""
    return [line.split(", ")[:3] for line in etcdctl(machine, "member list").splitlines()]


def etcdctl(machine: Machine, words: str) -> str:
    """Run etcdctl in root's login shell, which sets etcd's endpoint and the client certificate."""
    return machine.run("bash", "-l", "-c", f"etcdctl {words}").stdout
