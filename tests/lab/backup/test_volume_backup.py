"""Busy databases on a worker are copied to backup disks that are unplugged and rotated."""

import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from tests.lab.applications import third_party
from tests.lab.backup import bank, pauses
from tests.lab.backup.busy_databases import Database, local_claim, start_examiner
from tests.lab.harness import checks, workload
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, install, report, run_steps, switched_on

pytestmark = pytest.mark.needs("mkfs.ext4", "mkfs.xfs")

DATABASES = (
    Database("postgresql", "ext4", 500, "/srv/ext4/postgresql"),
    Database("sqlite", "ext4", 500, "/srv/ext4/sqlite"),
    Database("postgresql", "xfs", 2000, "/srv/xfs/postgresql"),
    Database("sqlite", "xfs", 2000, "/srv/own-disk"),
)
SMALL = DATABASES[1]
LARGE = DATABASES[3]
ROUNDS = 5
TARGET = "/mnt/backups"
EXAMINED = "/mnt/examined"
IMAGES = "/var/lib/containerd"  # a lab machine has a real file system there
LONG_S = 1200
# Without the stop, the start would only wait for a run that the timer has begun earlier.
SCHEDULED_RUN = "systemctl stop nodebake-copies.timer nodebake-copies.service; systemctl start nodebake-copies.service"


def test_busy_databases_are_copied_to_rotated_disks(bake):
    third_party.sqlite_image(bake.project.clusters / "sqlite.tar")
    bake.write(
        "busy", *bank.write(bake.project.clusters, "worker-1"), "images: [busybox.tar, postgresql.tar, sqlite.tar]"
    )
    bake.run("busy")
    with switched_on(bake, "busy") as lab:
        install(lab)
        site = Site(lab, bake.project)
        run_steps(site, start_applications, copy_under_load, kill_a_copy, forbid_the_pause, unplug_the_disk)
        run_steps(site, restore_on_the_worker, rotate_the_disks)


class Site:
    def __init__(self, lab, project):
        self.lab = lab
        self.operator = Operator(lab, project, has_plugin=True)
        self.plane = lab.machine("control-1")
        self.worker = lab.machine("worker-1")

    def copy(self, *names):
        """Copy claims, and return claim -> the ID of its copy. Exit code 0 means that all copies are consistent."""
        output = self.plane.run("nodebake", "backup", "volumes", *names, timeout=LONG_S).stdout
        assert "not consistent" not in output, output
        return dict(re.findall(r"(?m)^(\S+): copy (\w+) of", output))

    def examine(self, database, copy="latest"):
        """Check a copy that plain restic has restored. Return its number of transactions."""
        uid = checks.get(self.lab, "pvc", database.name)["metadata"]["uid"]
        script = f"""
            export RESTIC_REPOSITORY=$(echo {TARGET}/busy/claims-*/{uid})
            export RESTIC_PASSWORD=$(printf %s "$(cat {paths.ETCD_BACKUP_KEY})" {uid} | sha256sum | cut -c 1-64)
            rm -rf {EXAMINED}/*
            {paths.PROGRAMS}/restic restore --no-lock --no-cache --sparse {copy}:/volume --target {EXAMINED}
        """
        self.plane.run("bash", "-ec", script, timeout=LONG_S)
        return database.check(self.lab)

    def status(self):
        """Return the control plane's status. It is not healthy, because the test has stopped the timer."""
        return json.loads(self.plane.run("nodebake status --json", check=False, timeout=BOOT).stdout)

    def containers(self):
        """Return the name of each database -> the ID of its container."""
        pods = [checks.get(self.lab, "pod", database.name) for database in DATABASES]
        return {pod["metadata"]["name"]: pod["status"]["containerStatuses"][0]["containerID"][-64:] for pod in pods}


def create_disk(machine, name, file_system):
    image = Path(f"/proc/{machine.pid}/root{IMAGES}/{name}")
    with image.open("wb") as file:
        file.truncate(6 << 30)
    subprocess.run([f"mkfs.{file_system}", "-q", image], check=True)


def mount(machine, name, path):
    machine.run(f"mount --mkdir -o loop {IMAGES}/{name} {path}")


def start_applications(site):
    site.plane.run("systemctl stop nodebake-copies.timer")
    for name in ("monday", "tuesday"):
        create_disk(site.plane, name, "ext4")
    mount(site.plane, "monday", TARGET)
    for name, file_system in (("ext4", "ext4"), ("xfs", "xfs"), ("own-disk", "xfs")):
        create_disk(site.worker, name, file_system)
        mount(site.worker, name, f"/srv/{name}")
    for database in DATABASES:
        site.worker.run("mkdir", "-p", database.path)
        checks.apply(site.lab, *local_claim(database.name, "worker-1", database.path), database.pod())
    site.plane.run(f"mount --mkdir -t tmpfs -o size=4G,mode=755 examined {EXAMINED}")
    start_examiner(site.lab, "control-1", EXAMINED)

    # It writes during half of each minute, so its pods begin and end during some of the copies.
    script = "for n in $(busybox seq 100); do busybox date >>/data/log; busybox sleep 0.3; done"
    job = {"template": {"spec": workload.pod_with_claim("report", script, "reports")["spec"]}}
    spec = {"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "jobTemplate": {"spec": job}}
    cron_job = {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "report"}, "spec": spec}
    site.worker.run("mkdir /srv/ext4/reports")
    checks.apply(site.lab, *local_claim("reports", "worker-1", "/srv/ext4/reports"), cron_job)

    bank.create(site.lab)
    for database in DATABASES:
        database.wait_ready(site.lab)
    checks.wait_pods(site.lab, "app=examiner", 1, BOOT)
    site.worker.wait(lambda: site.worker.run("ls /srv/ext4/reports/log"), BOOT, "the job has run")


def copy_under_load(site):
    containers = site.containers()
    transactions = defaultdict(int)
    with pauses.measured(site.worker, containers) as seconds:
        for _ in range(ROUNDS):
            copies = site.copy()
            assert {bank.CLAIM, "default/reports"} <= copies.keys()
            for database in DATABASES:
                count = site.examine(database, copies[database.claim])
                assert count > transactions[database.name]
                transactions[database.name] = count
    assert site.containers() == containers, "a container was restarted or evicted"
    report(f"{ROUNDS * len(DATABASES)} right copies, with up to {dict(transactions)} transactions")

    report(f"pauses in seconds: {dict(seconds)}")
    for database in DATABASES:
        assert max(seconds[database.name]) <= (1 if database.file_system == "xfs" else claims.DEFAULT_PAUSE_S + 0.5)


def kill_a_copy(site):
    """Nothing stays paused, and the clone goes, although systemd kills all processes of the unit."""
    group = f"$(find /sys/fs/cgroup -name '*{site.containers()[SMALL.name]}*')"
    copying = site.plane.start("nodebake", "backup", "volumes", SMALL.claim)
    wait_for_pause = 'until read -r state <"$group/cgroup.freeze" && [ "$state" = 1 ]; do read -rt 0.01 -u 3; done'
    kill = "echo 1 >$(echo /sys/fs/cgroup/system.slice/nodebake-volume-*.service)/cgroup.kill"
    site.worker.run("bash", "-c", f"exec 3<> <(:); group={group}; {wait_for_pause}; {kill}", timeout=LONG_S)
    site.worker.wait(lambda: site.worker.run(f"grep 'frozen 0' {group}/cgroup.events"), 3, "the database runs")
    assert f"cannot copy {SMALL.claim}" in copying.communicate(timeout=BOOT)[0]
    site.worker.wait(lambda: not site.worker.run("find /srv -name clone").stdout, 90, "the clone is gone")


def forbid_the_pause(site):
    site.lab.kubectl("annotate", "namespace", "default", f"{claims.PAUSE}=0s")
    assert site.plane.run("nodebake", "backup", "volumes", SMALL.claim, check=False, timeout=LONG_S).returncode == 1
    [problem] = [problem for problem in site.status()["problems"] if "not consistent" in problem]
    assert SMALL.claim in problem and claims.PAUSE in problem
    site.lab.kubectl("annotate", "namespace", "default", f"{claims.PAUSE}-")
    site.copy(SMALL.claim)
    assert not [problem for problem in site.status()["problems"] if "not consistent" in problem]


def unplug_the_disk(site):
    uid = checks.get(site.lab, "pvc", LARGE.name)["metadata"]["uid"]
    copying = site.plane.start("nodebake", "backup", "volumes", LARGE.claim)
    wait_for_lock = f"until ls {TARGET}/busy/claims-*/{uid}/locks/* 2>/dev/null; do sleep 0.1; done"
    unplug = f"umount --lazy {TARGET}; sleep 2; ls -A {TARGET} >&2"
    assert site.plane.run(f"{wait_for_lock}; {unplug}", timeout=LONG_S).stderr == ""
    assert copying.poll() is None
    mount(site.plane, "monday", TARGET)
    output = copying.communicate(timeout=LONG_S)[0]
    assert copying.returncode == 0, output
    site.examine(LARGE, *re.findall(rf"{LARGE.claim}: copy (\w+) of", output))
    boot_disk = f"unshare --mount sh -c 'umount --lazy {TARGET}; ls -A {TARGET}'"
    assert site.plane.run(boot_disk).stdout == ""


def restore_on_the_worker(site):
    """Both kinds of copies return: a clone's files, and the archive of a backup command."""
    lab = site.lab
    for database in DATABASES:
        lab.kubectl("delete", "pod", database.name, "--wait=false")
    with bank.under_load(lab):
        copied = bank.transactions(lab)
        site.copy(bank.CLAIM)
    bank.sql(lab, "DROP TABLE pgbench_history")
    lab.kubectl("scale", "statefulset/bank", "--replicas=0")
    lab.kubectl("wait", "--for=delete", "pod/bank-0", f"pod/{SMALL.name}", "--timeout=120s", timeout=BOOT)
    transactions = site.examine(SMALL)
    site.worker.run(f"rm {SMALL.path}/*")
    for claim in (SMALL.claim, bank.CLAIM):
        site.operator.run(f"kubectl nodebake restore {claim} --yes")
    lab.kubectl("scale", "statefulset/bank", "--replicas=1")
    checks.apply(lab, SMALL.pod())
    assert bank.check(lab) >= copied
    SMALL.wait_ready(lab)
    site.copy(SMALL.claim)
    assert site.examine(SMALL) >= transactions, "the pod has created a new database"


def rotate_the_disks(site):
    for database in set(DATABASES) - {SMALL}:  # they would only take time
        site.lab.kubectl("annotate", "pvc", database.name, f"{claims.ENABLED}=false")
    site.plane.wait(lambda: site.plane.run(f"umount {TARGET}"), BOOT, "the disk is free")
    site.plane.run(SCHEDULED_RUN, timeout=LONG_S)
    assert any(f"{TARGET} is not mounted" in warning for warning in site.status()["warnings"])

    mount(site.plane, "tuesday", TARGET)
    site.copy("default/reports")
    assert site.status()["volumes"].startswith("1 of 3 claims have a copy")
    site.plane.run(SCHEDULED_RUN, timeout=LONG_S)  # the unit's sandbox must allow all kinds of copies
    assert site.status()["volumes"] == "3 of 3 claims have a copy"
    on_tuesday = site.examine(SMALL)

    site.plane.wait(lambda: site.plane.run(f"umount {TARGET}"), BOOT, "the disk is free")
    mount(site.plane, "monday", TARGET)
    assert site.examine(SMALL) < on_tuesday
    output = site.operator.follow("back-up-volumes", by_hand=defaultdict(lambda: None))
    assert "is intact" in output
    state = site.status()
    assert state["volumes"] == "3 of 3 claims have a copy"
    assert not [warning for warning in state["warnings"] if "backup target" in warning], state["warnings"]
    assert site.examine(SMALL) > on_tuesday
