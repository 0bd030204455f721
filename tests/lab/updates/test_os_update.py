"""Install and update an emulated worker with Secure Boot, with faults. Its control plane is a container.

A boot takes minutes, so the tests share one installation. Each can also run alone.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from nodebake.agent.status.first_boot import STEPS
from nodebake.builder.lab.host import wait
from nodebake.protocol import paths
from tests.conftest import Project
from tests.lab.harness import updates, workload
from tests.lab.harness.checks import apply, condition, get, items
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import switched_on, temporary_baker, wait_healthy
from tests.lab.harness.server import Server, server
from tests.lab.install.server_steps import CLUSTER, CONTROL_PLANE, WORKER, check_the_servers
from tests.support.manual.runbook import steps

pytestmark = pytest.mark.vm

SECONDS = 1500  # for each wait
UNITS = "/etc/systemd/system"
TO_CONSOLE = "[Service]\nStandardOutput=kmsg\nSyslogLevel=crit\nSyslogLevelPrefix=no\n"
IN_TRIAL = "grep -q nodebake.trial /proc/cmdline"
ESP = "/dev/vda1"
FINAL_STATES = {"finished": "finished", "finished rolling back": "rolled-back"}  # by message
UPDATE = steps("update-the-operating-system")[2].commands.strip().replace("FILE", updates.BUNDLE)


class Worker(Server):
    processors = 2  # with one, a worker that runs pods can miss its reports, and count as offline


class Site:
    """The two machines, and the build host."""

    def __init__(self, lab: Lab, project: Project) -> None:
        self.lab = lab
        self.project = project
        self.plane = lab.machine(CONTROL_PLANE)
        self.worker = server(lab, WORKER)
        self._bundled_settings: tuple[str, ...] = ()

    def wait_until_installed(self) -> None:
        wait(lambda: self.worker.run(f"test -e {paths.INSTALLED}"), 2 * SECONDS, "the worker is installed", 10)
        wait_healthy(self.plane)

    def slots(self) -> tuple[str, str]:
        """Return the worker's running slot, and its other slot."""
        return ("a", "b") if "nodebake.slot=a" in self.worker.read("/proc/cmdline") else ("b", "a")

    def has_tree(self) -> bool:
        return self.worker.run("tree --version", check=False).returncode == 0

    def bring_other_image(self, *settings: str) -> tuple[str, str]:
        """Give the control plane a bundle whose image differs from the worker's by one package. Return slots()."""
        settings += (
            "operatingSystem: {extraPackages: []}" if self.has_tree() else "operatingSystem: {extraPackages: [tree]}",
        )
        if settings != self._bundled_settings:
            updates.carry(self.plane, updates.build(self.lab, self.project, *settings))
            self.project.share_choices(CLUSTER)
            self._bundled_settings = settings
        return self.slots()

    def start(self, command: str = UPDATE, timeout: int = 600) -> str:
        """Start a rollout, and return its plan. The command loses its terminal afterwards."""
        script = f"{command.removeprefix('kubectl ')} --yes --canary 10 --timeout {timeout}"
        plan = self.plane.run(f"{script} 2>&1 | sed '/^The rollout continues/q'", timeout=SECONDS).stdout
        assert "The rollout continues" in plan, plan
        return plan

    def expect(self, text: str) -> None:
        self.worker.expect(text, SECONDS, failures=("emergency mode", "grub> ", "Traceback", "the update: failed"))

    def cut_power(self) -> None:
        self.worker.crash()
        self.worker.power_on()

    def assert_ends(self, message: str, slot: str) -> None:
        """Wait for the end of the rollout. The worker has to be healthy in this slot, and must accept pods."""
        wait(lambda: not updates.progress(self.plane)["running"], SECONDS, "the rollout ends", 4)
        progress = updates.progress(self.plane)
        assert message in progress["message"], progress
        assert progress["state"] == FINAL_STATES.get(message, "paused")
        if message not in FINAL_STATES:
            self.expect("the update: failed")  # later waits skip this line
        status: dict[str, Any] = wait(
            lambda: json.loads(self.worker.run("nodebake status --json").stdout), SECONDS, "the worker is healthy", 10
        )
        assert status["operating_system"]["slot"] == slot
        self.worker.run(f"! grep -sx active /sys/devices/virtual/watchdog/*/state && ! findmnt {ESP}")  # the softdog
        self.worker.run("grep -x active /sys/class/watchdog/$(readlink /dev/watchdog-hardware)/state")
        self.worker.run("test -s /boot/config-$(uname -r) && dpkg-query --show systemd")
        assert not get(self.lab, "node", WORKER)["spec"].get("unschedulable")

    def change_esp_at_shutdown(self, script: str) -> None:
        """Run a script in the ESP's folder os/, after the agent has verified the slot."""
        self.worker.run("cat >/run/damage", stdin=f"mount {ESP} /mnt && (cd /mnt/os && {script}); umount /mnt\n")
        self.worker.run("systemd-run --remain-after-exit --property='ExecStop=/bin/sh /run/damage' true")

    def write_drop_in(self, unit: str, text: str) -> None:
        self.worker.run(f"mkdir -p {UNITS}/{unit}.d && cat >{UNITS}/{unit}.d/lab.conf && sync", stdin=text)

    @contextmanager
    def blocked_in_trials(self, unit: str, watchdog_seconds: int) -> Iterator[None]:
        """Keep a unit from starting in a trial, and set the time of the watchdog."""
        padding = "printf '####' >>env && truncate --size=1024 env"  # GRUB's environment block has a fixed size
        self.change_esp_at_shutdown(f"sed -i 's/^limit=.*/limit={watchdog_seconds}/' env && {padding}")
        self.write_drop_in(
            unit, f"[Service]\nTimeoutStartSec=infinity\nExecStartPre=sh -c '! {IN_TRIAL} || sleep infinity'\n"
        )
        try:
            yield
        finally:
            self.write_drop_in(unit, "")


@pytest.fixture(scope="module")
def empty_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with (
        temporary_baker(tmp_path_factory.mktemp("os-update") / "project") as bake,
        switched_on(bake, CLUSTER, Worker, {CONTROL_PLANE: Container}) as lab,
    ):
        site = Site(lab, bake.project)
        site.worker.power_on()
        site.plane.power_on()
        yield site


@pytest.fixture
def site(empty_site: Site) -> Site:
    empty_site.wait_until_installed()
    empty_site.write_drop_in("nodebake-activate.service", TO_CONSOLE)
    return empty_site


def test_an_installation_ends_healthy_after_power_cuts(empty_site: Site) -> None:
    site = empty_site
    (disk,) = site.worker.disks
    site.expect("step 3 of 5")
    wait(lambda: disk.path.stat().st_blocks * 512 > 30e6, SECONDS, "a part of the image is written", 0.05)
    site.cut_power()
    site.expect("step 4 of 5")
    site.cut_power()
    site.expect("starting slot a")
    installed = disk.last_write()
    wait(lambda: disk.last_write() > installed, SECONDS, "the first start writes to the disk", 0.1)
    time.sleep(8)  # ext4 commits its journal after 5 s, and the contents of new files only after 30 s
    site.cut_power()
    for text in ("login: ", "copying and verifying the payload", STEPS["place"], STEPS["units"], STEPS["health"]):
        site.expect(text)
        site.cut_power()
    site.wait_until_installed()
    check_the_servers(site.lab)
    site.worker.run("grep ^InitiatorName= /etc/iscsi/initiatorname.iscsi")


def test_a_kernel_that_does_not_load_ends_in_the_old_slot(site: Site) -> None:
    old, new = site.bring_other_image()
    site.change_esp_at_shutdown(f"echo changed | dd of={new}/vmlinuz bs=1M seek=1 conv=notrunc")
    site.start()
    site.expect(f"cannot load slot {new}")
    site.assert_ends(f"the boot loader cannot load slot {new}", old)


def test_a_truncated_image_ends_in_the_old_slot(site: Site) -> None:
    old, new = site.bring_other_image()
    site.change_esp_at_shutdown(f"truncate --size=10M {new}/os.img")
    site.start()
    site.expect("os.img is damaged or cut off")
    site.assert_ends(f"os.img in slot {new} is damaged", old)


def test_a_hang_ends_in_the_old_slot(site: Site) -> None:
    old, new = site.bring_other_image()
    with site.blocked_in_trials("systemd-sysusers.service", watchdog_seconds=45):
        site.start()
        site.expect("softdog: Initiating system reboot")
        site.assert_ends(f"the trial of slot {new} ended in a hang", old)


def test_an_unhealthy_node_ends_in_the_old_slot(site: Site) -> None:
    old, _ = site.bring_other_image()
    with site.blocked_in_trials("kubelet.service", watchdog_seconds=999):
        site.start(timeout=120)  # also the limit for the drain
        site.expect("the change failed")
        site.expect("restarting this machine")
        site.assert_ends("the machine was not healthy after 120 s", old)


def test_an_update_ends_healthy_after_power_cuts(site: Site) -> None:
    old, new = site.bring_other_image()
    # The first cut comes when a part of the slot is on the disk.
    image = f"{paths.ESP_MOUNT}/os/{new}/os.img"
    watch = f"until test -s {image} -a {image} -nt /run/now; do sleep 0.1; done"
    watch += f"; sync {image}; echo '<2>half written' >/dev/kmsg"
    site.worker.run("cat >/run/now && systemd-run sh /run/now", stdin=watch)
    site.start()
    site.expect("half written")
    site.cut_power()
    site.expect("restarting this machine")
    site.cut_power()
    site.expect(f"starting slot {new}")
    site.expect("login: ")
    site.cut_power()
    site.expect(f"starting slot {old}")
    site.cut_power()
    site.assert_ends("a power failure", old)
    site.plane.run("nodebake update resume")
    site.expect("this machine now boots the operating system")
    site.cut_power()
    site.assert_ends("finished", new)


def test_one_update_brings_image_boot_loader_and_settings(site: Site) -> None:
    had_tree = site.has_tree()
    interface = site.worker.run("ls -d /sys/class/net/en*").stdout.split()[0]
    _, new = site.bring_other_image("kubelet: {maxPods: 90}", "operatingSystem: {kernelArgs: [net.ifnames=0]}")
    site.worker.run(f"mount {ESP} /mnt && echo '# outdated' >>/mnt/EFI/debian/grub.cfg")
    shim = "/mnt/EFI/BOOT/BOOTX64.EFI"
    checksum = f"$(($(od -An -tu4 -j60 -N4 {shim}) + 88))"  # no signature covers this field
    site.worker.run(f"printf old | dd of={shim} bs=1 seek={checksum} conv=notrunc && umount /mnt")
    settings = "cat /proc/sys/kernel/softlockup_panic /sys/module/printk/parameters/ignore_loglevel"
    record = f"! {IN_TRIAL} || ({settings}; grep softdog /proc/modules) >/root/after-trial"  # before the second restart
    site.write_drop_in("nodebake-activate.service", f"{TO_CONSOLE}ExecStopPost=-sh -c '{record}'\n")
    plan = site.start()
    assert "extra packages: amd64/tree" in plan, plan
    assert "drained before their update: worker-1\n" in plan and "worker-1: reboots; operating system" in plan, plan
    site.expect("A reset returns to the old system")
    site.expect(f"starting slot {new}")
    site.expect("Kernel command line:")
    assert get(site.lab, "node", WORKER)["spec"]["unschedulable"]
    site.expect("replacing grub.cfg")
    site.expect("replacing BOOTX64.EFI")
    site.expect(f"starting slot {new}")
    site.assert_ends("finished", new)
    assert site.has_tree() != had_tree
    site.worker.run("grep 'maxPods: 90' /etc/kubernetes/kubelet.yaml")
    site.worker.run("systemctl is-enabled systemd-pstore && grep auto_activation /etc/lvm/lvm.conf")
    site.worker.run(f"grep net.ifnames=0 /proc/cmdline && test -e {interface}")
    assert site.worker.read("/root/after-trial").split() == ["0", "N"]


def test_machines_reboot_one_after_the_other(site: Site) -> None:
    slot, _ = site.slots()
    boots = site.worker.console.count("starting slot")
    assert "drained before their restart: control-1, worker-1\n" in site.start("nodebake reboot")
    wait(lambda: site.plane.wants_reboot, SECONDS, "the control plane restarts")  # a container stays off
    assert site.worker.console.count("starting slot") == boots
    site.plane.power_on()
    wait_healthy(site.plane)
    site.expect("restarting this machine")
    site.assert_ends("finished", slot)
    assert site.worker.console.count("starting slot") == boots + 1


def test_a_rollback_returns_to_the_other_slot(site: Site) -> None:
    progress = updates.progress(site.plane)
    if progress["state"] != "finished" or progress["reboot"]:  # no earlier test has left an update to undo
        _, new = site.bring_other_image()
        site.start()
        site.expect("this machine now boots the operating system")
        site.assert_ends("finished", new)
    had_tree = site.has_tree()
    _, old = site.slots()
    plan = site.start("nodebake update rollback")
    assert "worker-1: reboots; operating system" in plan, plan
    site.expect("restarting this machine")
    site.expect(f"starting slot {old}")
    site.assert_ends("finished rolling back", old)
    assert site.has_tree() != had_tree


def has_ready_pod(lab: Lab, node: str) -> bool:
    pods = items(lab, "pods", "--all-namespaces", f"--field-selector=spec.nodeName={node}")
    return any(condition(pod, "Ready") for pod in pods)


def test_an_update_to_the_backports_kernel_and_back(site: Site, subtests: pytest.Subtests) -> None:
    def check_kernel_and_pod(*, is_backport: bool) -> None:
        assert ("~bpo" in site.worker.run("uname -v").stdout) == is_backport
        site.worker.run("findmnt --types xfs --options prjquota / && dmesg | grep 'Secure boot enabled'")
        url = f"http://{site.plane.node.address}:{workload.PORT}"  # leads through the pod network
        wait(lambda: WORKER in site.plane.run("curl", "-sm5", url).stdout, 300, "the pod answers", 5)
        # Since Linux 6.17, containerd's AppArmor profile has denied Unix sockets and signals on some systems.
        script = "busybox logger socket; busybox sleep 99 & kill $! && busybox cat /proc/self/attr/current"
        output = site.lab.kubectl("exec", "deployment/web", "--", "/bin/sh", "-c", script).stdout
        assert output == "cri-containerd.apparmor.d (enforce)\n"
        site.worker.run("! dmesg | grep 'DENIED.*cri-containerd' >&2")

    old, new = site.slots()
    updates.carry(site.plane, updates.build(site.lab, site.project, "operatingSystem: {kernel: backports}"))
    # While it starts its first pod, the emulated worker can miss its reports.
    wait(lambda: has_ready_pod(site.lab, WORKER), SECONDS, "CoreDNS is ready on the worker", 5)
    plan = site.start()
    assert "worker-1: reboots; operating system" in plan, plan
    site.expect(f"starting slot {new}")
    site.assert_ends("finished", new)
    apply(site.lab, *workload.web_deployment())
    with subtests.test("backports"):  # the rollback is tested in any case
        check_kernel_and_pod(is_backport=True)
    with subtests.test("plug-in"):  # its pod runs the machine's own programs, which containers prove only in part
        updates.on_workstation(site.lab, f"kubectl nodebake health --node {WORKER}")
    site.start("nodebake update rollback")
    site.expect(f"starting slot {old}")
    site.assert_ends("finished rolling back", old)
    check_kernel_and_pod(is_backport=False)
