"""A machine keeps working or repairs itself: killed agents, full and separate disks, lost media, damaged files.

All tests share one machine with all roles, and leave it healthy. The folders in DISKS are separate file systems.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest

from recipes.agent.protocol.paths import INSTALLED, PENDING_ARTIFACT
from recipes.agent.status.first_boot import STEPS
from recipes.clusterfile import validation
from recipes.lab import host
from recipes.lab.lab import Lab
from recipes.lab.machine import Machine
from tests.conftest import copy_project
from tests.lab import checks, workload
from tests.lab.scenario import BOOT, CLUSTERS, MESSAGES, Debian12

pytestmark = pytest.mark.long
DISKS = {"/opt": "16M", "/usr/local/lib/nodebake": "16M", "/var/lib/nodebake": "1500M"}
IN_MEMORY = "/run/update"  # like /tmp on Debian 13
KEY = "/etc/etcd/pki/server.key"
SETTINGS = "/etc/kubernetes/kubelet.yaml"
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
FIRST_BOOT = ("sh", "/var/lib/nodebake/first-boot", "install")


@dataclass(frozen=True)
class Subject:
    """A machine and two artifacts with different payloads and keys. tarballs: by their setting maxPods"""

    machine: Machine
    tarballs: dict[int, Path]

    @property
    def installed(self) -> int:
        return next(pods for pods in self.tarballs if f"maxPods: {pods}\n" in self.machine.read(SETTINGS))

    @property
    def other(self) -> int:
        return next(pods for pods in self.tarballs if pods != self.installed)

    def offer(self, pods: int) -> str:
        """Copy an artifact to the machine, and return its folder."""
        self.machine.run("mkdir", "-p", IN_MEMORY)
        shutil.copyfile(self.tarballs[pods], f"/proc/{self.machine.pid}/root{IN_MEMORY}/node.tar")
        return IN_MEMORY

    def wait_healthy(self) -> None:
        check = f"test -e {INSTALLED} -a ! -e {PENDING_ARTIFACT} && nodebake status"
        self.machine.wait(lambda: self.machine.run(check), BOOT, "the machine is installed and healthy")

    def cut_power(self) -> None:
        self.machine.crash()
        self.machine.power_on()


@pytest.fixture(scope="module")
def subject(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Subject]:
    """Install the machine. First boot is killed at each step, and loses its ISO as soon as it has accepted it."""
    project = copy_project(tmp_path_factory.mktemp("recovery"))
    workload.archive(project.clusters / "busybox.tar")
    project.remember("single")
    file = project.clusters / "single.yaml"
    build = project.root / "build/single"
    tarballs = dict[int, Path]()
    for pods in (80, 90):
        file.write_text(f"{(CLUSTERS / file.name).read_text()}maxPods: {pods}\n")
        if tarballs:
            project.doit("rekey", f"cluster={file}", "only")
        project.doit(f"cluster={file}")
        tarballs[pods] = shutil.copyfile(build / "nodes/only.tar", project.root / f"{pods}.tar")
    with Lab(build, validation.load(file, now=datetime.now(UTC)), Debian12) as lab:
        machine = lab.machine("only")
        for number, (folder, size) in enumerate(DISKS.items()):
            disk = lab.folder / f"disk-{number}"
            host.run(["mkfs.ext4", "-q", "-m0", disk, size])
            lab.namespaces.run(["mount", "-o", "loop,X-mount.mkdir", disk, f"{lab.folder}/only/disk{folder}"])
        held = "/etc/systemd/system/nodebake-first-boot.service.d/held.conf"
        machine.write(held, "[Unit]\nConditionPathExists=/none\n")
        machine.power_on()
        machine.wait(lambda: machine.read("/var/lib/cloud/instance/boot-finished"), BOOT, "cloud-init has finished")
        for message in MESSAGES:
            machine.run("sh", "-c", KILL_AT, "kill", message, *FIRST_BOOT, timeout=BOOT)
            if message == STEPS["place"]:
                machine.eject("cidata")
        machine.run(f"rm {held} && systemctl daemon-reload && systemctl start nodebake-first-boot", timeout=BOOT)
        checks.wait_ready(lab, BOOT)
        checks.check_cluster(lab)
        yield Subject(machine, tarballs)


def test_first_boot_survives_kills_and_the_loss_of_its_iso_on_separate_disks(subject: Subject) -> None:
    assert len({*subject.machine.run("stat", "--format=%d", "/etc", *DISKS).stdout.split()}) == len(DISKS) + 1
    subject.wait_healthy()


@pytest.mark.parametrize("folder", DISKS)
def test_a_full_disk_changes_nothing(subject: Subject, folder: str) -> None:
    machine = subject.machine
    before = (subject.installed, subject.machine.read(KEY))
    machine.run(f"fallocate -l 2G {folder}/filler; cat /dev/zero >>{folder}/filler; sync -f {folder}", check=False)
    refused = machine.run("nodebake", "apply", subject.offer(subject.other), check=False)
    machine.run(f"rm {folder}/filler; sync -f {folder}")
    assert refused.returncode in (73, 88) and "df -h" in refused.stderr, refused.stderr
    assert (subject.installed, machine.read(KEY)) == before
    machine.run("nodebake status")


@pytest.mark.parametrize("message", MESSAGES)
def test_an_update_from_memory_is_killed(subject: Subject, message: str) -> None:
    """Before the update is accepted, the machine stays as it is. Later a power cut follows, which takes the tarball."""
    old = subject.installed
    new = subject.other
    subject.machine.run("sh", "-c", KILL_AT, "kill", message, *FIRST_BOOT, "--media", subject.offer(new), timeout=BOOT)
    is_accepted = message in STEPS.values()
    if is_accepted:
        subject.cut_power()
    subject.wait_healthy()
    assert subject.installed == (new if is_accepted else old)


def test_of_two_updates_at_once_one_is_refused(subject: Subject) -> None:
    new = subject.other
    command = ("nodebake", "apply", subject.offer(new))
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(lambda _: subject.machine.run(*command, check=False, timeout=BOOT), range(2)))
    refused, applied = sorted(results, key=lambda result: "another apply" not in result.stderr)
    assert refused.returncode == 1 and "another apply or rollback is running" in refused.stderr
    assert "cluster objects: " in applied.stdout and subject.installed == new


def test_a_stopped_update_is_not_reported_as_finished(subject: Subject) -> None:
    machine = subject.machine
    new = subject.other
    waiting = machine.start("nodebake", "apply", subject.offer(new))
    machine.wait(lambda: machine.run("test", "-e", PENDING_ARTIFACT), 60, "the update has begun")
    machine.run("systemctl stop nodebake-apply")
    assert "nodebake: interrupted" in waiting.communicate(timeout=60)[0] and waiting.returncode != 0
    subject.wait_healthy()
    assert subject.installed == new


def test_rollback_keeps_the_newest_keys(subject: Subject) -> None:
    machine = subject.machine
    old = subject.installed
    payload = machine.run("readlink /opt/nodebake/current").stdout
    old_key = machine.read(KEY)
    machine.run("nodebake", "apply", subject.offer(subject.other), timeout=BOOT)
    new_key = machine.read(KEY)
    machine.run("nodebake", "rollback", timeout=BOOT)
    assert subject.installed == old and machine.run("readlink /opt/nodebake/current").stdout == payload
    assert machine.read(KEY) == new_key != old_key
    subject.wait_healthy()


@pytest.mark.parametrize("file", [KEY, "/var/lib/nodebake/payloads/$(readlink /opt/nodebake/current).img"])
def test_the_own_artifact_repairs_a_machine_that_does_not_start(subject: Subject, file: str) -> None:
    machine = subject.machine
    machine.run(f"dd if=/dev/zero of={file} bs=100 count=1 conv=notrunc,fsync")
    subject.cut_power()
    machine.wait(lambda: machine.run("systemctl is-active ssh"), 60, "the machine has booted")
    assert machine.run("nodebake status", check=False).returncode == 1
    machine.run("nodebake", "apply", subject.offer(subject.installed), timeout=BOOT)
    subject.wait_healthy()
