"""Tests of `nodebake apply` on running machines, one of each role.

They apply a later artifact, wrong artifacts and the earlier artifact again, and cut the power in between.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from recipes.agent.status.first_boot import STEPS
from recipes.artifacts import payload
from recipes.clusterfile import validation
from recipes.lab.lab import Lab
from recipes.lab.machine import Machine
from tests.conftest import Project, copy_project
from tests.lab import checks, workload
from tests.lab.checks import get, items
from tests.lab.scenario import (
    BOOT,
    CLUSTERS,
    power_on,
    snapshot,
    wait_settled,
)

CLUSTER = "roles"
RACK = "example.internal/rack"
UNIT = """\
[Service]
ExecStart=/usr/bin/sleep infinity

[Install]
WantedBy=multi-user.target
"""


@dataclass(frozen=True)
class BuildResult:
    """The results of one build.

    nodes: the folder with the nodes' tarballs
    releases: for each role, the name of the payload's folder below /opt/nodebake
    unit: a systemd unit that only this build contains
    pods: the maximum number of pods on a node
    """

    nodes: Path
    releases: dict[str, str]
    unit: str
    generation: int
    pods: int


def build_cluster(project: Project, unit: str, generation: int, pods: int) -> BuildResult:
    build = project.root / "build" / CLUSTER
    overlay = project.root / "overlays/common/etc/systemd/system" / unit
    overlay.write_text(UNIT)
    project.doit(f"cluster=recipes/clusters/{CLUSTER}.yaml")
    overlay.unlink()
    nodes = project.root / f"nodes-{generation}"
    shutil.copytree(build / "nodes", nodes)
    images = (build / "payloads").glob("*.img")
    releases = {image.stem.removesuffix("-amd64"): payload.read_record(image, "release")[0] for image in images}
    return BuildResult(nodes, releases, unit, generation, pods)


@pytest.fixture
def project(tmp_path: Path) -> Project:
    """A project with two cluster files that have not been built yet."""
    copy = copy_project(tmp_path)
    workload.archive(copy.clusters / "busybox.tar")
    for name in (CLUSTER, "single"):
        shutil.copy(CLUSTERS / f"{name}.yaml", copy.clusters)
        copy.remember(name)
    return copy


def change(project: Project) -> None:
    """Change a node label and a kubelet setting, and add a program, which changes the payload of each role."""
    file = project.clusters / f"{CLUSTER}.yaml"
    text = file.read_text().replace("storage: nvme\n", f"storage: nvme\n    labels: {{{RACK}: r07}}\n")
    file.write_text(f"{text}maxPods: 90\n")
    packages = project.root / "overlays/packages.yaml"
    packages.write_text(packages.read_text().replace("common:\n", "common:\n  tree: [usr/bin/tree]\n"))


def copy_tarball(machine: Machine, tarball: Path) -> str:
    """Copy a tarball to the machine as node.tar, and return its folder there."""
    machine.run("mkdir -p /root/later")
    shutil.copyfile(tarball, f"/proc/{machine.pid}/root/root/later/node.tar")
    return "/root/later"


def apply(machine: Machine, result: BuildResult) -> None:
    folder = copy_tarball(machine, result.nodes / f"{machine.name}.tar")
    machine.run("nodebake", "apply", folder, timeout=BOOT)
    assert machine.run("ls", folder).stdout == "", "the copy contains secrets, so it must be removed"


@contextmanager
def half_applied(machine: Machine, result: BuildResult) -> Iterator[None]:
    """Start `nodebake apply`, and run the block when it has begun to change the machine's files.

    After the block, switch the machine on if it is off, and wait until the artifact is installed.
    """
    folder = copy_tarball(machine, result.nodes / f"{machine.name}.tar")
    machine.start("nodebake", "apply", folder)
    machine.wait(
        lambda: machine.run("test -e /var/lib/nodebake/installed", check=False).returncode == 1, 60, "apply has started"
    )
    yield
    if not machine.is_on:
        machine.power_on()
    checks.wait_machine_installed(machine, BOOT)


def status(machine: Machine) -> dict[str, Any]:
    # run() raises LabError if the machine is not healthy.
    output: dict[str, Any] = json.loads(machine.run("nodebake status --json").stdout)
    return output


def running(machine_status: dict[str, Any]) -> dict[str, str]:
    """Return the start time of each running service."""
    services = (unit for unit in machine_status["units"] if unit["name"].endswith(".service"))
    return {unit["name"]: unit["since"] for unit in services if unit["state"] == "active (running)"}


def assert_installed(machine: Machine, result: BuildResult, other: BuildResult) -> None:
    """Assert that files, units, running programs and `nodebake status` match this build and not the other."""
    release = result.releases[machine.node.role]
    assert release != other.releases[machine.node.role]
    assert machine.run("readlink /opt/nodebake/current").stdout.strip() == release
    machine_status = status(machine)
    assert machine_status["healthy"] and machine_status["problems"] == []
    assert [(step["name"], step["state"]) for step in machine_status["first_boot"]["steps"]] == [
        (name, "done") for name in STEPS
    ]
    if machine.node.role == "control-plane":
        assert machine_status["machine"]["generation"] == result.generation
    assert result.unit in running(machine_status)
    for name in running(machine_status):
        pid = machine.run("systemctl", "show", "--property=MainPID", "--value", name).stdout.strip()
        program = machine.run("readlink", f"/proc/{pid}/exe").stdout.strip()
        assert not program.startswith("/opt/nodebake/") or program.startswith(f"/opt/nodebake/{release}/"), program
    assert machine.run("systemctl", "is-active", other.unit, check=False).stdout.strip() == "inactive"
    assert machine.run("systemctl --failed --no-legend --plain").stdout == ""


def wait_max_pods(lab: Lab, name: str, pods: int) -> None:
    lab.wait(
        lambda: int(get(lab, "node", name)["status"]["capacity"]["pods"]) == pods, 60, f"{name} accepts {pods} pods"
    )


def assert_refused(machine: Machine, tarball: Path | None, code: int, message: str) -> None:
    """Assert that `nodebake apply` refuses a tarball and changes nothing.

    tarball: None to try a folder without a tarball
    code: the expected exit code
    message: a part of the expected error message
    """
    before = snapshot(machine)
    units = running(status(machine))
    folder = copy_tarball(machine, tarball) if tarball else "/root"
    output = machine.run("nodebake", "apply", folder, check=False, timeout=120)
    assert (output.returncode, message in output.stderr) == (code, True), output.stdout + output.stderr
    assert snapshot(machine) == before
    machine_status = status(machine)
    assert machine_status["healthy"] and running(machine_status) == units
    assert all(step["state"] == "done" for step in machine_status["first_boot"]["steps"])


def damaged_copy(tarball: Path, folder: Path) -> Path:
    damaged = folder / "damaged.tar"
    shutil.copyfile(tarball, damaged)
    with damaged.open("r+b") as file:
        file.seek(1_000_000)
        byte = file.read(1)[0]
        file.seek(1_000_000)
        file.write(bytes([byte ^ 1]))
    return damaged


@pytest.mark.long
def test_a_later_artifact_is_applied_to_running_machines(project: Project, tmp_path: Path) -> None:
    earlier = build_cluster(project, "lab-earlier.service", 1, 100)
    cluster = validation.load(project.clusters / f"{CLUSTER}.yaml", now=datetime.now(UTC))
    with Lab(project.root / "build" / CLUSTER, cluster) as lab:
        etcd, balancer, plane, worker = (
            lab.machine(name) for name in ("etcd-1", "balancer-1", "control-1", "worker-1")
        )
        wait_settled(lab, power_on(lab))
        change(project)
        later = build_cluster(project, "lab-later.service", 2, 90)
        project.doit("cluster=recipes/clusters/single.yaml")
        other_cluster = project.root / "build/single/nodes/only.tar"

        assert_refused(worker, later.nodes / "control-1.tar", 80, "no network card has the MAC address")
        assert_refused(worker, other_cluster, 67, "signed with the key of another cluster")
        assert_refused(worker, damaged_copy(later.nodes / "worker-1.tar", tmp_path), 65, "is damaged")
        assert_refused(worker, None, 66, "cannot read /root/node.tar")

        containers = checks.containers(lab)
        apply(etcd, later)
        with half_applied(balancer, later):
            balancer.crash()
        apply(plane, later)
        with half_applied(worker, later):
            worker.run("systemctl kill --kill-whom=main --signal=SIGKILL nodebake-apply.service")
        for machine in lab.machines.values():
            assert_installed(machine, later, earlier)
            assert machine.run("/opt/nodebake/current/bin/tree --version").stdout
        for name in (plane.name, worker.name):
            wait_max_pods(lab, name, later.pods)
        assert get(lab, "node", worker.name)["metadata"]["labels"][RACK] == "r07"
        assert checks.containers(lab) == containers, "applying an artifact must not restart containers"
        checks.check_cluster(lab)

        # Apply the earlier artifact again. It restores the machine's files, but not the objects in the cluster.
        pods = pods_of(lab, worker.name)
        containers = {container for container in checks.containers(lab) if container[0] in pods}
        with half_applied(plane, earlier):
            plane.crash()
        apply(worker, earlier)
        for machine in (plane, worker):
            assert_installed(machine, earlier, later)
            wait_max_pods(lab, machine.name, earlier.pods)
        assert containers <= checks.containers(lab), "applying an artifact must not restart containers"
        plane.wait(
            lambda: "this machine's artifact has generation 1" in plane.journal,
            60,
            "the controller reports that it applies no objects",
        )
        assert get(lab, "cm", "nodebake-inventory", "-n", "kube-system")["data"]["generation"] == "2"
        assert get(lab, "node", worker.name)["metadata"]["labels"][RACK] == "r07"
        checks.check_cluster(lab)


def pods_of(lab: Lab, node: str) -> set[str]:
    return {pod["metadata"]["name"] for pod in items(lab, "pods", "-A") if pod["spec"].get("nodeName") == node}


@pytest.mark.long
def test_nodes_follow_the_api_to_another_address(project: Project) -> None:
    """The API's address changes. The kubelet's kubeconfig must get the new address, but its certificate must remain."""
    build_cluster(project, "lab-earlier.service", 1, 100)
    file = project.clusters / f"{CLUSTER}.yaml"
    cluster = validation.load(file, now=datetime.now(UTC))
    with Lab(project.root / "build" / CLUSTER, cluster) as lab:
        wait_settled(lab, power_on(lab, *(node.name for node in cluster.nodes)))
        worker = lab.machine("worker-1")
        certificate = worker.run("readlink /var/lib/kubelet/pki/kubelet-client-current.pem").stdout
        new_address = f"{cluster.vip}0"
        file.write_text(
            file.read_text().replace(f"virtualIP: {cluster.vip}\n", f"virtualIP: {new_address}\nmaxPods: 90\n")
        )
        later = build_cluster(project, "lab-later.service", 2, 90)
        for name in ("balancer-1", "control-1", "worker-1"):
            apply(lab.machine(name), later)
        wait_max_pods(lab, "worker-1", later.pods)
        assert f"server: https://{new_address}:6443" in worker.run("cat /var/lib/kubelet/kubeconfig").stdout
        assert worker.run("readlink /var/lib/kubelet/pki/kubelet-client-current.pem").stdout == certificate
        checks.check_cluster(lab)
