"""`doit lab` lets an operator replace a disk and add a machine. test_year.py loses all disks."""

from nodebake.builder.commands.result import ExitCode
from nodebake.builder.lab import host
from nodebake.builder.lab.host import wait
from tests.lab.harness.drill import Drill, drill
from tests.lab.harness.scenario import BOOT, Baker, run_steps
from tests.support.builder.doit_runs import last_bundle

CLUSTER = "busy"
NEW_WORKER = '  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}\n'


def test_a_worker_loses_its_disk_and_another_one_is_added(bake: Baker) -> None:
    bake.write(CLUSTER, "addons: {metricsServer: false, networkPolicy: false}")
    bake.run(CLUSTER)
    with drill(bake.project, CLUSTER) as lab:
        assert "it is not running" in lab.doit("lab:lose", "--all", exit_code=ExitCode.ERROR)
        lab.doit("lab")
        run_steps(lab, use_the_backup_disk, replace_a_disk, add_a_worker, restart_after_a_shutdown)


def use_the_backup_disk(lab: Drill) -> None:
    """The cluster file has a path, so the lab has attached its disk."""
    lab.login("control-1", "mountpoint /mnt/backups && touch /mnt/backups/kept")
    lab.login("worker-1", "test ! -e /mnt/backups -a ! -e /run/lab/backup-disk")


def replace_a_disk(lab: Drill) -> None:
    lab.login("worker-1", "touch /root/lost")
    assert "use one of: control-1, worker-1" in lab.doit("lab:lose", "worker-1", "worker-9", exit_code=ExitCode.ERROR)
    assert "doit lab:lose worker-1" in lab.doit("lab:start", "worker-1", exit_code=ExitCode.ERROR)
    lab.doit("lab:lose", "worker-1")
    assert "cannot find a running machine" in lab.login("worker-1", "true", exit_code=1)
    admit = lab.on_network("kubectl", "nodebake", "admit", "worker-1")
    wait(lambda: host.run(admit), BOOT, "the worker is admitted", interval=10)
    assert "worker-1 boots from build/busy/seeds/worker-1.iso" in lab.doit("lab:start")
    wait_healthy(lab, "worker-1")
    lab.login("worker-1", "test ! -e /root/lost")


def add_a_worker(lab: Drill) -> None:
    last_worker = '"52:54:00:00:10:15"}\n'
    lab.file.write_text(lab.file.read_text().replace(last_worker, last_worker + NEW_WORKER))
    assert "doit node:worker-2" in lab.doit("lab:start", exit_code=ExitCode.ERROR)
    lab.project.doit(f"cluster={lab.file}", "update")
    lab.workstation(f"kubectl nodebake update {last_bundle(lab.build)} --yes --canary=1")
    lab.doit("lab:start", "worker-2")
    wait_healthy(lab, "worker-2")
    lab.kubectl("wait", "--for=condition=Ready", "node/worker-2")


def restart_after_a_shutdown(lab: Drill) -> None:
    lab.login("control-1", "touch /root/kept; systemd-run --on-active=1 systemctl poweroff")
    wait(lambda: "control-1 boots from its disk" in lab.doit("lab:start"), BOOT, "the machine was off", interval=3)
    check = [lab.build / "lab/shell", "control-1", "test", "-e", "/root/kept", "-a", "-e", "/mnt/backups/kept"]
    wait(lambda: host.run(check), BOOT, "the machine has both disks")


def wait_healthy(lab: Drill, machine: str) -> None:
    wait(lambda: "is up and healthy" in lab.console(machine), BOOT, f"{machine} is installed", interval=2)
