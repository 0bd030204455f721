"""Test `nodebake apply` on running machines, one of each role, while things go wrong.

Most defects hit the etcd machine, because its artifact is the quickest to apply.
"""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nodebake.agent.status.first_boot import STEPS
from nodebake.builder.lab import host
from nodebake.protocol import paths
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.artifacts.archive import Archive, read_manifest
from nodebake.protocol.artifacts.payload import Payload, mount_point
from tests.conftest import Project
from tests.lab.harness import checks
from tests.lab.harness.checks import get
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import (
    BOOT,
    MESSAGES,
    Baker,
    cut_power_at,
    power_on,
    run_steps,
    snapshot,
    status,
    switched_on,
    wait_healthy,
    wait_settled,
)
from tests.lab.harness.updates import WHOLE, change_payloads, copy_tarball
from tests.support.builder import artifacts
from tests.support.builder.cluster_files import merged

CLUSTER = "roles"
RACK = "example.internal/rack"
NEW_VIRTUAL_IP = "192.168.10.90"
DISKS = {"/opt": "16M", "/var/lib/nodebake": "16M", paths.BLOBS: "1500M"}  # separate on the etcd machine
IN_MEMORY = "/run/update"  # like /tmp on Debian 13
KEY = "/etc/etcd/pki/server.key"
COPYING = MESSAGES[3]  # first boot has not accepted the artifact yet
# Run the command in $2..., and kill it as soon as it prints a line with $1.
KILL_AT = """
message=$1; shift
rm -f /run/output; mkfifo /run/output
setsid "$@" >/run/output 2>&1 &
while read -r line; do
    case $line in *"$message"*) kill -KILL -$!; wait; exit 0 ;; esac
    echo "$line"
done </run/output
exit 1
"""
UNIT = """\
[Service]
ExecStart=/usr/bin/sleep infinity

[Install]
WantedBy=multi-user.target
"""


@dataclass(frozen=True)
class BuildResult:
    """The results of one build.

    Attributes:
        nodes: The folder with the nodes' tarballs.
        payloads: Role -> its payload.
        unit: A systemd unit that only this build contains.
    """

    nodes: Path
    payloads: dict[str, Payload]
    unit: str


@dataclass(frozen=True)
class Subject:
    """A running cluster, the build that has installed it, and a later build."""

    lab: Lab
    project: Project
    earlier: BuildResult
    later: BuildResult

    @property
    def etcd(self) -> Machine:
        return self.lab.machine("etcd-1")

    def offer(self) -> str:
        """Copy the later artifact into the memory of the etcd machine, and return its folder."""
        return copy_tarball(self.etcd, self.later.nodes / "etcd-1.tar", IN_MEMORY)

    def assert_etcd_has(self, result: BuildResult) -> None:
        wait_healthy(self.etcd)
        assert current_payload(self.etcd).release == result.payloads["etcd"].release


def test_a_later_artifact_is_applied_to_running_machines(bake: Baker) -> None:
    bake.write(CLUSTER)
    earlier = build_cluster(bake, "earlier")
    with switched_on(bake, CLUSTER) as lab:
        install_with_power_cuts(lab)
        change_the_cluster(lab, bake.project)
        run_steps(
            Subject(lab, bake.project, earlier, build_cluster(bake, "later")),
            refuse_wrong_artifacts,
            refuse_on_full_disks,
            kill_before_and_after_the_artifact_is_accepted,
            roll_back_and_keep_the_newest_key,
            stop_the_unit_that_applies,
            apply_twice_at_once,
            apply_on_the_other_roles,
            repair_a_machine_that_does_not_start,
        )


def build_cluster(bake: Baker, name: str) -> BuildResult:
    """Bake the cluster with an additional unit, and keep its tarballs. Applying them restarts all units."""
    build = bake.project.root / "build" / CLUSTER
    overlay = bake.project.root / f"overlays/common/etc/systemd/system/lab-{name}.service"
    overlay.write_text(UNIT)
    marker = change_payloads(bake.project, name)
    bake.run(CLUSTER)
    overlay.unlink()
    marker.unlink()
    nodes = shutil.copytree(build / "nodes", build.with_name(f"nodes-{name}"))
    roles = ("control-plane", "etcd", "load-balancer", "worker")
    return BuildResult(nodes, {role: artifacts.payload_of(build, role).payload for role in roles}, overlay.name)


def current_payload(machine: Machine) -> Payload:
    return Payload.of(manifest.parse(machine.run(f"cat {paths.CURRENT_PAYLOAD}/../manifest").stdout.encode()))


def install_with_power_cuts(lab: Lab) -> None:
    """Cut the power of each machine three times during its first boot. The etcd machine has separate disks."""

    def cut_power(machine: Machine) -> None:
        for message in (COPYING, STEPS["place"], STEPS["units"]):
            cut_power_at(machine, message)

    for number, (folder, size) in enumerate(DISKS.items()):
        disk = lab.folder / f"disk-{number}"
        host.run(["mkfs.ext4", "-q", "-m0", disk, size])
        lab.namespaces.run(["mount", "-o", "loop,X-mount.mkdir", disk, f"{lab.folder}/etcd-1/disk{folder}"])
    with ThreadPoolExecutor() as pool:
        list(pool.map(cut_power, lab.machines.values()))
    wait_settled(lab, power_on(lab))
    devices = lab.machine("etcd-1").run("stat", "--format=%d", "/etc", *DISKS).stdout.split()
    assert len(set(devices)) == len(DISKS) + 1


def change_the_cluster(lab: Lab, project: Project) -> None:
    """Change the API's address, a node label, a kubelet setting, the keys of etcd, and the payload of each role."""
    file = lab.cluster.file
    project.doit("rekey", "etcd-1", f"cluster={file}")
    text = file.read_text().replace("storage: nvme\n", f"storage: nvme\n    labels: {{{RACK}: r07}}\n")
    text = text.replace(f"virtualIP: {lab.cluster.vip}", f"virtualIP: {NEW_VIRTUAL_IP}")
    file.write_text(merged(text, "kubelet: {maxPods: 90}"))
    packages = project.root / "overlays/packages.yaml"
    packages.write_text(packages.read_text().replace("common:\n", "common:\n  tree: [usr/bin/tree]\n"))


def refuse_wrong_artifacts(subject: Subject) -> None:
    worker = subject.lab.machine("worker-1")
    nodes = subject.later.nodes
    assert_refused(worker, nodes / "control-1.tar", 80, "no network interface has the MAC address")
    damaged = shutil.copyfile(nodes / "worker-1.tar", nodes / "damaged.tar")
    with damaged.open("r+b") as file:  # in a new layer, because the machine reads no part that it has
        offsets = Archive(file, manifest.parse(read_manifest(file))).carried
        file.seek(offsets[subject.later.payloads["worker"].layers[-1]])
        file.write(b"?")
    assert_refused(worker, damaged, 65, "is damaged")


def refuse_on_full_disks(subject: Subject) -> None:
    machine = subject.etcd
    key = machine.read(KEY)
    for folder in DISKS:
        machine.run(f"fallocate -l 2G {folder}/filler; cat /dev/zero >>{folder}/filler; sync -f {folder}", check=False)
        refused = machine.run("nodebake", "apply", subject.offer(), check=False)
        machine.run(f"rm {folder}/filler; sync -f {folder}")
        assert refused.returncode in (73, 88) and "df -h" in refused.stderr, (folder, refused.stderr)
        subject.assert_etcd_has(subject.earlier)
        assert machine.read(KEY) == key


def kill_before_and_after_the_artifact_is_accepted(subject: Subject) -> None:
    """The first kill changes nothing. After the second kill, a power cut takes the tarball, but the update finishes."""
    machine = subject.etcd
    old_key = machine.read(KEY)
    first_boot = ("sh", "/var/lib/nodebake/first-boot", "install", "--media")
    machine.run("sh", "-c", KILL_AT, "kill", COPYING, *first_boot, subject.offer(), timeout=BOOT)
    subject.assert_etcd_has(subject.earlier)
    machine.run("sh", "-c", KILL_AT, "kill", STEPS["system"], *first_boot, subject.offer(), timeout=BOOT)
    machine.crash()
    machine.power_on()
    subject.assert_etcd_has(subject.later)
    assert machine.read(KEY) != old_key


def roll_back_and_keep_the_newest_key(subject: Subject) -> None:
    key = subject.etcd.read(KEY)
    Operator(subject.lab, subject.project).follow("roll-back-a-machine", "etcd-1")
    subject.assert_etcd_has(subject.earlier)
    assert subject.etcd.read(KEY) == key


def stop_the_unit_that_applies(subject: Subject) -> None:
    """The command must not report success, and the machine must finish the update by itself."""
    machine = subject.etcd
    command = machine.start("nodebake", "apply", subject.offer())
    machine.wait(lambda: machine.run("test", "-e", paths.PENDING_ARTIFACT), 60, "the update has begun")
    machine.run("systemctl stop nodebake-apply")
    assert "interrupted" in command.communicate(timeout=60)[0] and command.returncode != 0
    subject.assert_etcd_has(subject.later)


def apply_twice_at_once(subject: Subject) -> None:
    machine = subject.etcd
    machine.run("nodebake rollback", timeout=BOOT)
    command = ("nodebake", "apply", subject.offer())
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(lambda _: machine.run(*command, check=False, timeout=BOOT), range(2)))
    applied, refused = sorted(results, key=lambda result: result.returncode)
    assert applied.returncode == 0, results
    assert refused.returncode == 1 and "another apply or rollback is running" in refused.stderr, results
    subject.assert_etcd_has(subject.later)


def apply_on_the_other_roles(subject: Subject) -> None:
    """The kubelet must follow the API to its new address, and keep its certificate and its containers."""
    lab = subject.lab
    later = subject.later
    balancer, plane, worker = map(lab.machine, ("balancer-1", "control-1", "worker-1"))
    wait_healthy(plane)  # etcd was off
    generation = status(plane)["machine"]["generation"]
    containers = checks.web_containers(lab)
    read_certificate = "readlink /var/lib/kubelet/pki/kubelet-client-current.pem"
    certificate = worker.run(read_certificate).stdout

    with half_applied(balancer, later):
        balancer.crash()
    apply(plane, later)
    with half_applied(worker, later):
        worker.run("systemctl kill --kill-whom=main --signal=SIGKILL nodebake-apply.service")

    for machine in lab.machines.values():
        assert_installed(machine, later, subject.earlier)
        assert machine.run("/opt/nodebake/current/bin/tree --version").stdout
    assert status(plane)["machine"]["generation"] > generation
    for machine in (plane, worker):
        checks.wait_max_pods(lab, machine.name, 90)
    assert RACK not in get(lab, "node", worker.name)["metadata"]["labels"], "labels wait for a plan"
    plane.run("nodebake update reapply --yes", timeout=WHOLE)
    lab.wait(lambda: get(lab, "node", worker.name)["metadata"]["labels"].get(RACK) == "r07", 60, "the label is set")
    assert f"server: https://{NEW_VIRTUAL_IP}:6443" in worker.run("cat /var/lib/kubelet/kubeconfig").stdout
    assert worker.run(read_certificate).stdout == certificate
    assert checks.web_containers(lab) == containers, "applying an artifact must not restart containers"
    checks.check_cluster(lab)


def repair_a_machine_that_does_not_start(subject: Subject) -> None:
    """Damage a key and all layers. The installed artifact must repair both."""
    machine = subject.etcd
    key = machine.read(KEY)
    for file in (KEY, *(f"{paths.BLOBS}/{layer.digest}" for layer in current_payload(machine).layers)):
        machine.run(f"dd if=/dev/zero of={file} bs=100 count=1 conv=notrunc,fsync")
    machine.crash()
    machine.power_on()
    machine.wait(lambda: machine.run("systemctl is-active ssh"), 60, "the machine has booted")
    assert machine.run("nodebake status", check=False).returncode == 1
    machine.run("nodebake", "apply", subject.offer(), timeout=BOOT)
    subject.assert_etcd_has(subject.later)
    assert machine.read(KEY) == key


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


def running(machine_status: dict[str, Any]) -> dict[str, str]:
    """Return the start time of each running service."""
    services = (unit for unit in machine_status["units"] if unit["name"].endswith(".service"))
    return {unit["name"]: unit["since"] for unit in services if unit["state"] == "active (running)"}


def assert_installed(machine: Machine, result: BuildResult, other: BuildResult) -> None:
    """Assert that files, units, running programs and `nodebake status` match this build and not the other."""
    wait_healthy(machine)
    payload = result.payloads[machine.node.role]
    assert current_payload(machine).release == payload.release != other.payloads[machine.node.role].release
    layers = tuple(map(mount_point, payload.layers))
    machine_status = status(machine)
    assert machine_status["healthy"] and machine_status["problems"] == []
    assert [(step["name"], step["state"]) for step in machine_status["first_boot"]["steps"]] == [
        (name, "done") for name in STEPS
    ]
    assert result.unit in running(machine_status)
    for name in running(machine_status):
        pid = machine.run("systemctl", "show", "--property=MainPID", "--value", name).stdout.strip()
        program = machine.run("readlink", f"/proc/{pid}/exe").stdout.strip()
        assert not program.startswith(paths.LAYER_MOUNTS) or program.startswith(layers), program
    assert machine.run("systemctl", "is-active", other.unit, check=False).stdout.strip() == "inactive"
    assert machine.run("systemctl --failed --no-legend --plain").stdout == ""


def assert_refused(machine: Machine, tarball: Path, code: int, message: str) -> None:
    """Assert that `nodebake apply` refuses a tarball and changes nothing.

    code: the expected exit code
    message: a part of the expected error message
    """
    before = snapshot(machine)
    units = running(status(machine))
    folder = copy_tarball(machine, tarball)
    output = machine.run("nodebake", "apply", folder, check=False, timeout=120)
    assert (output.returncode, message in output.stderr) == (code, True), output.stdout + output.stderr
    assert snapshot(machine) == before
    machine_status = status(machine)
    assert machine_status["healthy"] and running(machine_status) == units
    assert all(step["state"] == "done" for step in machine_status["first_boot"]["steps"])
