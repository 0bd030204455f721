"""Data leaves the cluster by itself, and one command brings the site back after the loss of all disks."""

import json
from contextlib import closing
from functools import partial

from nodebake.protocol import paths
from nodebake.protocol.machine.choices import Choices
from tests.lab.backup import bank, lost_site
from tests.lab.backup.lost_site import MOUNT_POINT, UPLOAD, Site
from tests.lab.harness import checks, updates
from tests.lab.harness.scenario import Baker, report, run_steps, status
from tests.lab.monitoring import log_steps
from tests.support.backup import s3
from tests.support.builder import cluster_files

SERIAL = "LOST-0001"  # in clusters/offsite.yaml


def test_one_machine_is_restored_from_its_backup_disk_on_other_hardware(bake: Baker) -> None:
    with lost_site.installed(bake, "offsite") as site:
        site.plane.run(f"test ! -e {paths.PROGRAMS}/restic -a ! -e {paths.PROGRAMS}/rsyslogd")
        bank.create(site.lab)
        with log_steps.stopped_collector(site.lab) as collector:
            lost_site.set_up_disk(site, log_steps.procedure(site.lab, collector))
            log_steps.check_delivery(site.lab, collector)
        run_steps(
            site,
            lost_site.add_image_and_secret,
            lost_site.back_up,
            lost_site.lose_all_disks,
            replace_the_hardware,
            restore_with_an_interruption,
            lost_site.check_restored,
            repeat_the_command,
            unmount_the_target,
        )


def replace_the_hardware(site: Site) -> None:
    """Write what the installer writes after the operator's confirmation. Containers have no installer."""
    (site.lab.folder / "control-1/serial").write_text("SPARE-0002\n")
    for path, content in Choices(replaced=[SERIAL]).files().items():
        site.plane.write(f"/{path}", content.decode())


def restore_with_an_interruption(site: Site) -> None:
    """The machine serves an empty database first. The first run ends when its output is closed."""
    empty_cluster = lost_site.bootstrap_empty_cluster(site)
    bank.wait_ready(site.lab)
    assert not bank.sql(site.lab, "SELECT to_regclass('pgbench_history')")
    lost_site.attach_disk(site)
    refused = site.plane.run("nodebake restore site --yes", stdin=f"{MOUNT_POINT}\ny\n", check=False)
    assert "Nothing was changed" in refused.stderr and f"ENDS the etcd cluster {empty_cluster}" in refused.stdout

    command = "nodebake restore site 2>&1 | sed '/etcd is recovered/q'"
    output = site.plane.run(command, stdin=f"{MOUNT_POINT}\n{empty_cluster}\n", timeout=updates.WHOLE).stdout
    print(output)
    assert "etcd is recovered" in output and f"{bank.CLAIM}: " in output
    site.plane.run("test", "-e", paths.SITE_RESTORE)
    output = lost_site.follow_the_runbook(site, None)
    assert f"{bank.CLAIM}: restored the copy" in output
    assert f"{bank.CLAIM}: the empty cluster's data is set aside" in output
    assert updates.releases(site.lab) == updates.built_releases(site.lab)


def repeat_the_command(site: Site) -> None:
    """A working site keeps its newer data, and writes to the target again."""
    with bank.under_load(site.lab):
        pass
    transactions = bank.transactions(site.lab)
    assert f"{bank.CLAIM}: its data is in place" in lost_site.follow_the_runbook(site, None, "y")
    assert bank.transactions(site.lab) >= transactions
    earlier = lost_site.etcd_backups(site)
    lost_site.back_up(site)
    assert set(earlier) < set(lost_site.etcd_backups(site))


def unmount_the_target(site: Site) -> None:
    """The unit's sandbox must not make a plain directory look mounted."""
    site.plane.run(f"umount --lazy {MOUNT_POINT}; {UPLOAD}", check=False)
    assert f"{MOUNT_POINT} is not mounted" in warnings(site)


def test_four_machines_are_restored_from_a_bucket_after_a_key_rotation_and_a_rollback(bake: Baker) -> None:
    with lost_site.installed(bake, "lifecycle", "worker-1") as site:
        [address] = site.lab.switch.addresses.values()
        with closing(s3.Server(site.lab.folder / "s3", str(address), site.lab.namespaces.command([]))) as server:
            bank.create(site.lab)
            set_up_the_bucket(site, server)
            interrupt_the_uploads(site, server)
            run_steps(site, rotate_the_keys_and_roll_back, lost_site.add_image_and_secret, lost_site.back_up)
            releases = updates.releases(site.lab)
            lost_site.lose_all_disks(site)
            restore_from_the_bucket(site, server)
            run_steps(site, lost_site.check_restored, check_the_generation, lost_site.back_up)
            assert updates.releases(site.lab) == releases


def set_up_the_bucket(site: Site, server: s3.Server) -> None:
    site.lab.cluster.file.with_name("s3.password").write_text(s3.PASSWORD)
    target = json.dumps({"url": server.url, "username": s3.USER, "passwordFile": "s3.password"})
    trust = f"operatingSystem: {{trustedCAs: [{server.ca}]}}"
    lost_site.set_up_target(site, [f"kubernetes: {{etcd: {{backupTarget: {target}}}}}", trust])
    assert any("before-update" in name for name in lost_site.etcd_backups(site))
    last_run = "systemctl show --value --property=LastTriggerUSec nodebake-upload.timer | grep :"
    site.plane.wait(lambda: site.plane.run(last_run), 180, "the timer has started an upload")


def interrupt_the_uploads(site: Site, server: s3.Server) -> None:
    """The machine must warn but stay healthy, and catch up after the outage."""
    earlier = lost_site.etcd_backups(site)
    server.set_reachable(False)
    site.plane.run("nodebake backup")
    assert site.plane.run(UPLOAD, check=False).returncode != 0
    assert "cannot list the backup target" in warnings(site)

    server.set_reachable(True)
    site.plane.run(UPLOAD)
    assert "nodebake backup upload" not in warnings(site)
    assert set(earlier) < set(lost_site.etcd_backups(site))


def rotate_the_keys_and_roll_back(site: Site) -> None:
    """One update brings new keys and a setting. Its rollback withdraws the setting, and keeps the keys."""
    cluster_files.edit(site.lab.cluster.file, "kubelet: {maxPods: 90}")
    site.operator.follow("rotate-cluster-keys")
    site.plane.run("nodebake update rollback --yes --canary=10", stdin="restore\n", timeout=updates.WHOLE)
    bank.wait_ready(site.lab)


def restore_from_the_bucket(site: Site, server: s3.Server) -> None:
    """The first ISOs have retired CAs, and know neither the bucket nor its CA. The worker's ISO has the setting."""
    clock = checks.Clock()
    empty_cluster = lost_site.bootstrap_empty_cluster(site)
    site.plane.write("/usr/local/share/ca-certificates/s3.crt", server.ca.read_text())
    trust = partial(site.plane.run, "update-ca-certificates")
    output = lost_site.follow_the_runbook(site, trust, server.url, s3.USER, s3.PASSWORD, "", empty_cluster)
    clock.mark("restored")
    report(f"seconds from empty disks to the restored site: {clock.reached['restored']}")
    assert "machines: generation 2 " in output and "After a rollback" in output
    assert s3.PASSWORD not in output + site.plane.journal


def check_the_generation(site: Site) -> None:
    """All Nodes lack the withdrawn setting, and have the pod subnet that the restored cluster has given them."""
    for node in checks.items(site.lab, "nodes"):
        assert node["status"]["capacity"]["pods"] != "90", node["metadata"]["name"]
        assert node["spec"]["podCIDR"] in site.lab.machine(node["metadata"]["name"]).read(paths.CNI_CONFIGURATION)
    checks.wait_pods(site.lab, "app=bank", 1)


def warnings(site: Site) -> str:
    return "\n".join(status(site.plane)["warnings"])
