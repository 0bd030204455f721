"""Update the operating system of an emulated worker with Secure Boot. Its control plane is a container.

A boot takes minutes, so one installation goes through all steps.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from recipes.agent.protocol import paths
from recipes.lab.container import Container
from recipes.lab.lab import Lab
from recipes.lab.machine import wait
from tests.conftest import Project
from tests.lab import updates
from tests.lab.checks import get
from tests.lab.scenario import Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.server import Server, server
from tests.support.runbook import steps

pytestmark = pytest.mark.vm

SECONDS = 1500  # for each wait
UNITS = "/etc/systemd/system"
TO_CONSOLE = "[Service]\nStandardOutput=kmsg\nSyslogLevel=crit\nSyslogLevelPrefix=no\n"
IN_TRIAL = "grep -q nodebake.trial /proc/cmdline"
ESP = "/dev/vda1"
UPDATE = steps("update-the-operating-system")[2].commands.strip().replace("FILE", updates.BUNDLE)


class Site:
    """The two machines, and the build host."""

    def __init__(self, lab: Lab, project: Project) -> None:
        self.lab = lab
        self.project = project
        self.plane = lab.machine("control-1")
        self.worker = server(lab, "worker-1")

    def build(self, *lines: str) -> None:
        updates.carry(self.plane, updates.build(self.lab, self.project, *lines))
        self.project.share_choices("worker")

    def start(self, command: str = UPDATE, timeout: int = 600) -> str:
        """Start a rollout, and return its plan. The command loses its terminal afterwards."""
        script = f"{command.removeprefix('sudo ')} --yes --canary 10 --timeout {timeout}"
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
        wait(lambda: not updates.progress(self.plane)["running"], SECONDS, "the rollout ends", 8)
        progress = updates.progress(self.plane)
        assert message in progress["message"], progress
        assert progress["state"] == ("finished" if message == "finished" else "paused")
        if message != "finished":
            self.expect("the update: failed")  # later waits skip this line
        status: dict[str, Any] = wait(
            lambda: json.loads(self.worker.run("nodebake status --json").stdout), SECONDS, "the worker is healthy", 10
        )
        assert status["operating_system"]["slot"] == slot
        self.worker.run(f"! grep -sx active /sys/class/watchdog/*/state && ! findmnt {ESP}")
        assert not get(self.lab, "node", "worker-1")["spec"].get("unschedulable")

    def change_esp_at_shutdown(self, script: str) -> None:
        """Run a script in the ESP's folder os/, after the agent has verified the slot."""
        self.worker.run("cat >/run/damage", stdin=f"mount {ESP} /mnt && (cd /mnt/os && {script}); umount /mnt\n")
        self.worker.run("systemd-run --remain-after-exit --property='ExecStop=/bin/sh /run/damage' true")

    def write_drop_in(self, unit: str, text: str) -> None:
        self.worker.run(f"mkdir -p {UNITS}/{unit}.d && cat >{UNITS}/{unit}.d/lab.conf && sync", stdin=text)

    @contextmanager
    def in_trials(self, unit: str, command: str, watchdog_seconds: int) -> Iterator[None]:
        """Let a unit run a command before it starts in a trial. The watchdog's time needs three digits."""
        self.change_esp_at_shutdown(f"sed -i 's/^limit=.*/limit={watchdog_seconds}/' env")
        self.write_drop_in(
            unit, f"[Service]\nTimeoutStartSec=infinity\nExecStartPre=sh -c '! {IN_TRIAL} || {command}'\n"
        )
        yield
        self.write_drop_in(unit, "")


@pytest.fixture
def site(bake: Baker) -> Iterator[Site]:
    with switched_on(bake, "worker", Server, {"control-1": Container}) as lab:
        site = Site(lab, bake.project)
        site.worker.power_on()
        install(lab, "control-1")
        site.build("extraPackages: [tree]", "maxPods: 90")
        wait(lambda: site.worker.run(f"test -e {paths.INSTALLED}"), SECONDS, "the worker is installed", 15)
        site.write_drop_in("nodebake-activate.service", TO_CONSOLE)
        yield site


def update(site: Site) -> None:
    site.worker.run(f"mount {ESP} /mnt && echo '# outdated' >>/mnt/EFI/debian/grub.cfg && umount /mnt")
    plan = site.start()
    assert "drained before their update: worker-1\n" in plan and "worker-1: reboots; operating system" in plan, plan
    site.expect("starting slot b")
    assert get(site.lab, "node", "worker-1")["spec"]["unschedulable"]
    site.expect("replacing grub.cfg")
    site.expect("starting slot b")
    site.assert_ends("finished", "b")
    site.worker.run("tree --version && grep 'maxPods: 90' /etc/kubernetes/kubelet.yaml")
    site.build("extraPackages: []")  # all later steps try to return to the first image


def unloadable_kernel(site: Site) -> None:
    site.change_esp_at_shutdown("echo changed | dd of=a/vmlinuz bs=1M seek=1 conv=notrunc")
    site.start()
    site.expect("cannot load slot a")
    site.assert_ends("the boot loader cannot load slot a", "b")


def truncated_image(site: Site) -> None:
    site.change_esp_at_shutdown("truncate --size=10M a/os.img")
    site.plane.run("nodebake update resume")
    site.expect("os.img is damaged or cut off")
    site.assert_ends("os.img in slot a is damaged", "b")


def hang(site: Site) -> None:
    with site.in_trials("systemd-sysusers.service", "sleep infinity", watchdog_seconds=100):
        site.plane.run("nodebake update resume")
        site.expect("softdog: Initiating system reboot")
        site.assert_ends("the trial of slot a has ended in a hang", "b")


def unhealthy_node(site: Site) -> None:
    with site.in_trials("kubelet.service", "sleep infinity", watchdog_seconds=999):
        site.start(timeout=60)
        site.expect("the change has failed")
        site.expect("restarting this machine")
        site.assert_ends("the machine was not healthy after 60 s", "b")


def power_cuts(site: Site) -> None:
    # The first cut comes when a part of the slot is on the disk.
    image = f"{paths.ESP_MOUNT}/os/a/os.img"
    watch = f"until test -s {image} -a {image} -nt /run/now; do sleep 0.1; done; echo '<2>half written' >/dev/kmsg"
    site.worker.run("cat >/run/now && systemd-run sh /run/now", stdin=watch)
    site.start()
    site.expect("half written")
    site.cut_power()
    site.expect("restarting this machine")
    site.cut_power()
    wait(lambda: site.worker.run(IN_TRIAL), SECONDS, "the trial runs", 5)
    site.cut_power()
    site.expect("starting slot b")
    site.cut_power()
    site.assert_ends("a power failure", "b")
    site.plane.run("nodebake update resume")
    site.expect("this machine now starts the operating system")
    site.cut_power()
    site.assert_ends("finished", "a")
    site.worker.run("! command -v tree")


def reboot(site: Site) -> None:
    boots = site.worker.console.count("starting slot")
    assert "drained before their restart: control-1, worker-1\n" in site.start("nodebake reboot")
    wait(lambda: site.plane.wants_reboot, SECONDS, "the control plane restarts")  # a container stays off
    assert site.worker.console.count("starting slot") == boots
    site.plane.power_on()
    wait_healthy(site.plane)
    site.expect("restarting this machine")
    site.assert_ends("finished", "a")
    assert site.worker.console.count("starting slot") == boots + 1


def test_the_operating_system_is_updated_or_stays_as_it_was(site: Site) -> None:
    run_steps(site, update, unloadable_kernel, truncated_image, hang, unhealthy_node, power_cuts, reboot)
