"""Data leaves the cluster by itself, and brings the cluster back after the loss of all control planes."""

from __future__ import annotations

import json
import re
from contextlib import closing
from dataclasses import dataclass

from nodebake.protocol import paths
from tests.lab import checks, log_steps
from tests.lab.lab import Lab
from tests.lab.machine import Machine
from tests.lab.operators import Operator, Procedure
from tests.lab.scenario import BOOT, Baker, install, run_steps, status, switched_on, wait_healthy
from tests.support import cluster_files, s3
from tests.support.log_collector import Collector

# Without the stop, the start would only wait for a run that the timer has begun earlier.
UPLOAD = "systemctl reset-failed; systemctl stop nodebake-upload.service; systemctl start nodebake-upload.service"
MOUNT = "[Mount]\nWhat=tmpfs\nType=tmpfs\nWhere=/mnt/backups\n[Install]\nWantedBy=multi-user.target\n"


@dataclass(frozen=True)
class Site:
    lab: Lab
    bake: Baker
    server: s3.Server
    collector: Collector

    @property
    def plane(self) -> Machine:
        return self.lab.machine("control-1")

    @property
    def operator(self) -> Operator:
        return Operator(self.lab, self.bake.project)

    def copies(self) -> list[str]:
        """Return the names of the backups at the target, the oldest first."""
        return re.findall(r"\S+\.age", self.plane.run("nodebake backup list").stdout)

    def warnings(self) -> str:
        return "\n".join(status(self.plane)["warnings"])


def test_a_site_is_restored_from_what_has_left_the_cluster(bake: Baker) -> None:
    with switched_on(bake, "offsite") as lab:
        [address] = lab.switch.addresses.values()
        with (
            closing(s3.Server(lab.folder / "s3", str(address), lab.namespaces.command([]))) as server,
            log_steps.stopped_collector(lab) as collector,
        ):
            install(lab)
            site = Site(lab, bake, server, collector)
            run_steps(site, set_up, deliver_the_logs, interrupt_the_uploads, restore, move_to_a_mounted_path)


def set_up(site: Site) -> None:
    def edit() -> None:
        file = site.lab.cluster.file
        file.with_name("s3.password").write_text(s3.PASSWORD)
        target = json.dumps({"url": site.server.url, "username": s3.USER, "passwordFile": "s3.password"})
        trust = f"operatingSystem: {{trustedCAs: [{site.server.ca}]}}"
        cluster_files.edit(file, f"kubernetes: {{etcd: {{backupTarget: {target}}}}}", trust)

    site.plane.run(f"test ! -e {paths.PROGRAMS}/rclone -a ! -e {paths.PROGRAMS}/rsyslogd")
    logs = log_steps.procedure(site.lab, site.collector)
    site.operator.follow_together(Procedure("set-up-a-backup-target", by_hand={1: None, 2: edit}), logs)
    wait_healthy(site.plane)
    assert any("before-update" in name for name in site.copies())
    assert "the newest upload is" in site.plane.run("nodebake status").stdout
    last_run = "systemctl show --value --property=LastTriggerUSec nodebake-upload.timer | grep :"
    site.plane.wait(lambda: site.plane.run(last_run), 180, "the timer has started an upload")


def deliver_the_logs(site: Site) -> None:
    log_steps.check_delivery(site.lab, site.collector)


def interrupt_the_uploads(site: Site) -> None:
    """The machine must warn but stay healthy, and catch up after the outage."""
    earlier = site.copies()
    site.server.set_reachable(False)
    site.lab.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    site.plane.run("nodebake backup")
    assert site.plane.run(UPLOAD, check=False).returncode != 0
    assert "cannot list the backup target" in site.warnings()

    site.server.set_reachable(True)
    site.plane.run(UPLOAD)
    assert "backup" not in site.warnings()
    assert set(earlier) < set(site.copies())
    assert s3.PASSWORD not in site.plane.journal


def restore(site: Site) -> None:
    """Without a worker, the reinstalled control plane bootstraps an empty cluster, which uploads backups too."""
    lab = site.lab
    earlier = site.copies()
    site.plane.crash()
    site.bake.run("offsite")
    lab.reinstall("control-1")
    install(lab)
    assert checks.items(lab, "secrets") == []
    site.plane.run(f"nodebake backup; {UPLOAD}")
    assert set(earlier) < set(site.copies())

    output = site.operator.follow("fetch-a-backup-from-the-target", NAME=earlier[-1])
    [file] = re.findall(r"Downloaded (\S+)", output)
    empty_cluster = site.plane.read(paths.ETCD_JOINED_CLUSTER).strip()
    by_hand = dict.fromkeys((1, 2, 4))
    site.operator.follow("restore-etcd-from-a-backup", by_hand=by_hand, FILE=f"{file} --end-cluster {empty_cluster}")

    secret = lab.wait(lambda: checks.get(lab, "secret", "kept"), BOOT, "the Secret is back")
    assert secret["data"] == {"key": "dmFsdWU="}
    wait_healthy(site.plane)


def move_to_a_mounted_path(site: Site) -> None:
    """The unit's sandbox must allow writes to the mount, and must not make a plain directory look mounted."""

    def edit() -> None:
        file = site.lab.cluster.file
        file.with_name("backups.mount").write_text(MOUNT)
        cluster_files.edit(
            file,
            "kubernetes: {etcd: {backupTarget: null}}",
            "kubernetes: {etcd: {backupTarget: {path: /mnt/backups}}}",
            "operatingSystem: {files: [{path: /etc/systemd/system/mnt-backups.mount, source: backups.mount}]}",
            "operatingSystem: {units: [mnt-backups.mount]}",
        )

    site.operator.follow("set-up-a-backup-target", by_hand={1: None, 2: edit})
    earlier = site.copies()
    site.plane.run(f"nodebake backup; {UPLOAD}")
    [added] = set(site.copies()) - set(earlier)
    site.plane.run(f"test -s /mnt/backups/offsite/{added}")
    site.plane.run(f"systemctl stop mnt-backups.mount; {UPLOAD}", check=False)
    assert "/mnt/backups is not mounted" in site.warnings()
