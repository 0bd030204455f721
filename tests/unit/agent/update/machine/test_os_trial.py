"""Test updates of the operating system and `nodebake reboot` on one worker. Its boot loader and kernel are models."""

import hashlib
import itertools
import re
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.content.client import NotFoundError
from nodebake.agent.host import files, identity, slots, trial_settings
from nodebake.agent.host.system import CommandResult
from nodebake.agent.install.artifact import Reason
from nodebake.agent.status import collect
from nodebake.agent.update import progress
from nodebake.agent.update.machine import activation, new_machine, os_trial, prepare
from nodebake.agent.update.machine.offers import Offer
from nodebake.agent.update.machine.probe import HealthProblem
from nodebake.protocol import os_image, paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.machine import interfaces
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout
from nodebake.protocol.updates.update_round import SlotContent, SlotImage, UpdateRound
from tests.support.updates.follower import ASSIGNED, MANIFEST, ROLLBACK, TARGET, WAITING, Worker

DIGESTS = {name: hashlib.sha256(f"new {name}".encode()).hexdigest() for name in os_image.SLOT_FILES}
PARTS = [Part(f"os-amd64/{name}", digest, 1) for name, digest in DIGESTS.items()]
WITH_OS = replace(MANIFEST, operating_systems={"amd64": SlotImage("new", PARTS)})
ONLY_OS = replace(WITH_OS, machines={"worker-1": TARGET._replace(node_files="old-files")})
REBOOT = replace(ASSIGNED, is_reboot=True, sequence=5)
SHIM = "EFI/BOOT/BOOTX64.EFI"


class Restart(BaseException):
    """The machine restarts, or loses its power."""


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


class Server:
    """The worker, with the operating system "old" in slot a.

    Attributes:
        boots: The slot of each start.
        steps_until_cut: Writes and programs until the power fails.
        before_trial: Runs when GRUB has found the request for a trial.
    """

    def __init__(self, node: Worker) -> None:
        self.node = node
        self.system = node.system
        root = node.system.root
        self.esp = self.system.path(paths.ESP_MOUNT)
        self.before_trial: Callable[[], object] = lambda: None
        self.steps_until_cut = -1
        self.boots: list[str] = []
        write(root / "proc/meminfo", "MemTotal: 2097152 kB\n")
        write(root / "sys/class/watchdog/watchdog0/identity", "iTCO_wdt\n")
        write(root / "sys/class/watchdog/watchdog0/state", "active\n")
        write(root / "sys/class/watchdog/watchdog1/identity", "Software Watchdog\n")
        self.secure_boot = self.system.path(f"{paths.EFI_VARIABLES}/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c")
        write(self.secure_boot, "\6\0\0\0\0")
        self.install()

    def install(self) -> None:
        self.system.path(paths.ACTIVATION_STATE).unlink(missing_ok=True)
        for name, digest in DIGESTS.items():
            write(self.esp / "os/a" / name, f"old {name}")
            write(self.esp / "os/b" / name, f"older {name}")
            write(os_trial.download_path(self.system, digest), f"new {name}")
        for slot in "ab":
            (self.esp / "os" / slot / os_image.ARGUMENTS).write_bytes(os_image.arguments_file(""))
        os_trial.collect_local_files(self.system, SlotContent(SlotImage("other", ()), ""))
        write(self.esp / SHIM, "old")
        write(self.esp / os_image.ENVIRONMENT, "good=a\n")
        self.boot()
        self.boots.clear()

    @property
    def variables(self) -> dict[str, str]:
        return dict(re.findall(r"(\w+)=(\w+)", (self.esp / os_image.ENVIRONMENT).read_text()))

    def boot(self) -> None:
        variables = self.variables
        slot = variables.pop("try", variables["good"])
        (self.esp / os_image.ENVIRONMENT).write_bytes(os_image.environment_block(variables))
        options = ""
        if slot != variables["good"]:
            self.before_trial()
            options = f"nodebake.trial={variables['limit']}"
        if not (self.esp / "os" / slot / os_image.KERNEL).exists():
            options = f"nodebake.unloadable={slot}"
            slot = "b" if slot == "a" else "a"
        self.boots.append(slot)
        assert len(self.boots) < 9, "the machine restarts for ever"
        versions = {(self.esp / "os" / slot / name).read_text().partition(" ")[0] for name in DIGESTS}
        if len(versions) > 1:
            self.boot()
            return
        [version] = versions
        arguments = re.findall("(?m)^args=(.+)", (self.esp / "os" / slot / os_image.ARGUMENTS).read_text())
        words = ["quiet nodebake.esp=1234 nodebake.args", *arguments, f"nodebake.slot={slot}", options]
        write(self.system.path("/proc/cmdline"), " ".join(words) + "\n")
        write(self.system.path(os_image.VERSION_FILE), f"{version}\n")
        write(self.system.path(f"{os_image.ESP_TEMPLATE}/{SHIM}"), version)
        write(self.system.path("/dev/watchdog1"), "1" if "trial" in options else "V")
        self._show_watchdog()
        self.system.path(paths.REBOOT_PENDING).unlink(missing_ok=True)
        self.system.path(paths.TRIAL_ENDED).unlink(missing_ok=True)

    def _show_watchdog(self) -> None:
        state = "inactive" if self.system.text("/dev/watchdog1") == "V" else "active"
        write(self.system.path("/sys/class/watchdog/watchdog1/state"), f"{state}\n")

    def step(self, *arguments: object, **options: object) -> CommandResult:
        self._show_watchdog()
        self.steps_until_cut -= 1
        if self.steps_until_cut == 0:
            raise Restart
        return CommandResult("", 0)

    def finish_activation(self) -> None:
        while activation.load(self.system).is_running:
            try:
                activation.carry_out(self.system)
            except Restart:
                self.boot()
        assert not slots.is_on_trial(self.system) and "try" not in self.variables

    def follow(self, rollout: Rollout = ASSIGNED, manifest: UpdateRound = WITH_OS) -> MachineReport:
        self.node.act(rollout, manifest)
        self.finish_activation()
        return self.node.act(rollout, manifest)

    def assert_runs(self, version: str, release: str) -> None:
        assert self.variables["good"] == ("b" if version == "new" else "a")
        assert (os_trial.running_version(self.system), identity.release(self.system)) == (version, release)


@pytest.fixture
def server(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> Server:
    server = Server(worker)
    monkeypatch.setattr(files, "fsync", server.step)
    monkeypatch.setattr(slots, "run", server.step)
    monkeypatch.setattr(trial_settings, "run", server.step)
    monkeypatch.setattr(os_trial, "run", Mock(side_effect=Restart))
    monkeypatch.setattr(os_trial, "time", worker.clock)
    return server


@pytest.mark.parametrize(("manifest", "release"), [(WITH_OS, "new"), (ONLY_OS, "old")])
def test_an_update_and_its_rollback_change_the_slot(server: Server, manifest: UpdateRound, release: str) -> None:
    report = server.node.act(WAITING, manifest)
    assert report.needs_drain and report.needs_reboot and report.impact == "reboots; operating system old -> new"
    assert server.follow(ASSIGNED, manifest).phase == Phase.DONE
    server.assert_runs("new", release)
    assert server.follow(ROLLBACK, manifest).phase == Phase.DONE
    server.assert_runs("old", "old")
    assert server.boots == ["b", "b", "a"], "the second start proves the new shim"
    assert server.node.installations == ([Reason.UPDATE, Reason.ROLLBACK] if release == "new" else [])
    assert (server.esp / SHIM).read_text() == "new", "the new shim may have revoked the old one"


def add_second_disk(server: Server, state: str) -> Path:
    """Give the server a mirror whose second half has this state in sysfs, and return the second ESP."""
    root = server.system.root
    write(root / "dev/md/nodebake", "")
    write(server.system.path(paths.MIRROR_RECORD), "a b" if state == "in_sync" else "a")
    write(root / "sys/block/nodebake/md/sync_completed", "250 / 1000\n")
    for disk, text in {"sda": "in_sync", "sdb": state}.items():
        member = root / f"sys/block/nodebake/md/dev-{disk}2"
        write(member / "state", f"{text}\n")
        write(root / f"sys/block/{disk}/{disk}2/partition", "2\n")
        (member / "block").symlink_to(root / f"sys/block/{disk}/{disk}2")
    return Path(shutil.copytree(server.esp, f"{server.esp}2"))


@pytest.mark.parametrize(
    ("state", "version", "warning"),
    [("in_sync", "new", ""), ("spare", "new", "/dev/sdb is being rebuilt (25%)"), ("faulty", "old", "has failed")],
)
def test_an_update_reaches_each_working_boot_disk(server: Server, state: str, version: str, warning: str) -> None:
    second = add_second_disk(server, state)
    assert server.follow().phase == Phase.DONE
    [slot] = re.findall(r"(?:good|try)=(.)", (second / os_image.ENVIRONMENT).read_text())
    assert (second / "os" / slot / os_image.IMAGE).read_text() == f"{version} os.img"
    assert (second / SHIM).read_text() == version
    status = Mock(warnings=[])
    collect._check_operating_system(server.system, status)
    assert [warning in line for line in status.warnings] == ([True] if warning else [])
    server.system.path(paths.MIRROR_RECORD).unlink()
    collect._check_operating_system(server.system, status)
    assert "the firmware has not recorded" in status.warnings[-1]


def test_a_failed_trial_is_withdrawn_from_the_second_boot_disk(server: Server) -> None:
    second = add_second_disk(server, "in_sync")
    server.node.probe.check.side_effect = Restart
    server.follow()
    assert (second / os_image.ENVIRONMENT).read_bytes() == os_image.environment_block({"good": "a"})


def with_arguments(server: Server) -> tuple[UpdateRound, list[Part]]:
    """Prepare an update that keeps the image, and return it with the parts that need a download."""
    parts = [Part(f"os-amd64/{name}", hashlib.sha256(f"old {name}".encode()).hexdigest(), 1) for name in DIGESTS]
    machines = {"worker-1": TARGET._replace(kernel_args="iommu=pt nosmt")}
    manifest = replace(MANIFEST, machines=machines, operating_systems={"amd64": SlotImage("old", parts)})
    target = manifest.new_os("worker-1", "old")
    assert target
    return manifest, os_trial.collect_local_files(server.system, target)


def test_kernel_arguments_are_tried_in_a_copy_of_the_slot_and_roll_back(server: Server) -> None:
    manifest, downloads = with_arguments(server)
    report = server.node.act(WAITING, manifest)
    assert report.needs_reboot and report.impact == "reboots; operating system old -> old with iommu=pt nosmt"
    assert not downloads and server.follow(ASSIGNED, manifest).phase == Phase.DONE
    assert slots.running(server.system) == slots.RunningOs("old", "b", kernel_args="iommu=pt nosmt")
    assert server.variables == {"good": "b"}
    assert server.follow(ROLLBACK, manifest).phase == Phase.DONE
    server.assert_runs("old", "old")
    assert server.boots == ["b", "a"]


def test_kernel_arguments_that_hang_end_in_the_old_slot(server: Server) -> None:
    server.node.probe.check.side_effect = Restart
    report = server.follow(ASSIGNED, with_arguments(server)[0])
    assert "cannot start the operating system old with iommu=pt nosmt" in report.reason
    server.assert_runs("old", "old")


def test_huge_pages_that_exceed_the_memory_are_refused_in_the_preparation(server: Server) -> None:
    def fetch(kernel_args: str) -> None:
        prepare.fetch_os(server.system, WITH_OS, SlotContent(SlotImage("new", ()), kernel_args), [])

    write(server.system.path(paths.NODE_JSON), '{"role": "worker"}')
    fetch("hugepages=574")
    with pytest.raises(UpdateError, match="leave 898 of the machine's 2048 MiB of memory, but the system needs 900"):
        fetch("hugepages=575")
    # The kernel skips the gigantic pages that do not fit, so a machine may run with these arguments.
    write(server.system.path("/proc/cmdline"), "quiet nodebake.args hugepagesz=1G hugepages=8 nodebake.slot=a")
    fetch("hugepagesz=1G hugepages=8")
    with pytest.raises(UpdateError, match="leave 0 of"):
        fetch("hugepages=16384")


def test_the_default_interface_keeps_its_name_in_a_trial(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    for path, content in Choices({"auto": "Name=eno1"}).files().items():
        write(server.system.path(path), content.decode())
    unused = interfaces.Interface("eno2", "52:54:00:00:00:09", False)
    for mac in ("52:54:00:00:00:01", "52:54:00:00:00:02"):  # the adapter is replaced between two updates
        monkeypatch.setattr(interfaces, "scan", Mock(return_value=[interfaces.Interface("eno1", mac, True), unused]))
        os_trial.request(server.system, slots.RunningOs("old", "a"), {}, 60)
        [link] = server.system.root.glob("etc/systemd/network/*.link")
        assert link.read_text().startswith(f"[Match]\nPermanentMACAddress={mac}\n[Link]\nName=eno1\n")


def test_a_damaged_slot_is_not_copied(server: Server) -> None:
    write(server.esp / "os/a/os.img", "old, with a flipped bit")
    assert len(with_arguments(server)[1]) == len(DIGESTS)


@pytest.mark.parametrize(
    ("command_line", "remedy"),
    [
        ("quiet nodebake.args nosmt nodebake.slot=a", ""),
        ("quiet nodebake.args nodebake.slot=a", "nodebake update"),
        ("quiet nosmt", ""),
        ("quiet", "this machine's boot loader"),
    ],
)
def test_status_reports_kernel_arguments_without_effect(server: Server, command_line: str, remedy: str) -> None:
    write(server.system.path(paths.KERNEL_ARGS), "nosmt\n")
    write(server.system.path("/proc/cmdline"), command_line)
    status = Mock(warnings=[])
    collect._check_operating_system(server.system, status)
    assert [remedy in warning for warning in status.warnings] == ([True] if remedy else [])


def test_status_reports_a_start_from_another_copy_of_the_image(server: Server) -> None:
    write(server.system.path(os_image.IMAGE_SOURCE), "/dev/sdb1\n")
    status = Mock(warnings=[])
    collect._check_operating_system(server.system, status)
    assert "os.img in slot a is damaged, and the machine booted from the copy on /dev/sdb1." in status.warnings[0]


def test_all_loaders_stay_if_secure_boot_may_refuse_the_shim(server: Server) -> None:
    write(server.secure_boot, "\6\0\0\0\1")
    write(server.system.path(f"{os_image.ESP_TEMPLATE}/EFI/debian/grub.cfg"), "new")
    report = server.follow()
    assert report.phase == Phase.DONE and "the old shim and GRUB stay" in report.reason
    server.assert_runs("new", "new")
    assert (server.esp / SHIM).read_text() == "old" and not (server.esp / "EFI/debian").exists()
    status = Mock(warnings=[])
    collect._check_operating_system(server.system, status)
    assert status.warnings == [report.reason]
    write(server.secure_boot, "\6\0\0\0\0")
    assert os_trial.update_loaders(server.system) and not server.follow().reason


def test_a_machine_with_its_own_linux_takes_no_part(server: Server) -> None:
    write(server.system.path("/proc/cmdline"), "quiet\n")
    assert server.node.act(WAITING, ONLY_OS).phase == Phase.DONE
    assert server.follow().phase == Phase.DONE and not server.boots


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("kernel", "the boot loader cannot load slot b"),
        ("image", "os.img in slot b is damaged"),
        ("hang", "ended in a hang"),
        ("health", "the Node is not Ready"),
    ],
)
def test_a_failed_trial_ends_in_the_old_slot_until_the_next_attempt(server: Server, fault: str, reason: str) -> None:
    faults: dict[str, Callable[[], object]] = {
        "kernel": (server.esp / "os/b/vmlinuz").unlink,
        "image": lambda: write(server.esp / "os/b/os.img", "ne"),
        "hang": lambda: server.node.probe.check.configure_mock(side_effect=Restart),
        "health": lambda: server.node.probe.check.configure_mock(return_value=HealthProblem(reason)),
    }
    server.before_trial = faults[fault]
    report = server.follow()
    assert report.phase == Phase.FAILED and reason in report.reason and "was rolled back" in report.reason
    server.assert_runs("old", "old")
    assert server.boots.count("b") <= 1 and (server.esp / SHIM).read_text() == "old"
    server.before_trial = lambda: server.node.probe.check.configure_mock(side_effect=None, return_value=None)
    assert server.follow(replace(ASSIGNED, attempt=1)).phase == Phase.DONE


@pytest.mark.slow
@pytest.mark.parametrize("unhealthy_release", ["", "new"])
def test_a_power_cut_at_any_step_leaves_all_of_the_update_or_nothing(server: Server, unhealthy_release: str) -> None:
    server.node.unhealthy_release = unhealthy_release
    rollout = replace(ASSIGNED, started=float("inf"), timeout=2)
    outcomes = set()
    for steps in itertools.count(1):
        server.node.act(rollout, WITH_OS)
        server.steps_until_cut = steps
        server.finish_activation()
        outcome = "new" if activation.load(server.system).phase == activation.ActivationPhase.DONE else "old"
        server.assert_runs(outcome, outcome)
        assert (server.esp / SHIM).read_text() == outcome
        outcomes.add(outcome)
        if server.steps_until_cut > 0:
            break
        server.node.set_installed("old")
        server.install()
    assert steps > 20 and outcomes == ({"old"} if unhealthy_release else {"old", "new"})


def test_a_slot_that_reads_back_wrong_is_not_started(server: Server) -> None:
    write(os_trial.download_path(server.system, DIGESTS["os.img"]), "new, with a flipped bit")
    assert "cannot write os.img into slot b" in server.follow().reason and not server.boots


def test_a_machine_that_cannot_restart_withdraws_the_trial(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os_trial, "run", Mock(return_value=CommandResult("Operation inhibited", 1)))
    assert "cannot restart the machine: Operation inhibited" in server.follow().reason


def test_a_healthy_machine_without_a_probe_pod_returns_to_the_old_system(server: Server) -> None:
    server.node.probe.check.return_value = HealthProblem("no probe pod", is_local=False)
    assert server.follow().phase == Phase.FAILED
    server.assert_runs("old", "old")


def test_the_running_slot_becomes_the_good_one_before_the_other_is_written(server: Server) -> None:
    (server.esp / "os/a/vmlinuz").unlink()
    server.boot()
    slots.write_other(server.system, slots.RunningOs("older", "b"), {})
    assert server.variables == {"good": "b"}


def test_a_trial_does_not_write_the_good_slot(server: Server) -> None:
    slots.request_trial(server.system, slots.RunningOs("old", "a"), 10**6)
    server.boot()
    assert server.variables["limit"] == "65535"
    with pytest.raises(UpdateError, match="only as a trial"):
        slots.write_other(server.system, slots.RunningOs("older", "b"), {})


def test_loaders_that_are_the_same_are_not_written(server: Server) -> None:
    inode = (server.esp / SHIM).stat().st_ino
    assert not slots.update_loaders(server.system)
    assert (server.esp / SHIM).stat().st_ino == inode


def test_a_machine_that_has_the_files_from_an_iso_gets_the_targets_system(server: Server) -> None:
    server.node.set_installed("new")
    assert server.node.act(WAITING, WITH_OS).needs_reboot


@pytest.mark.parametrize(("unhealthy_release", "phase"), [("", Phase.DONE), ("old", Phase.FAILED)])
def test_an_order_to_reboot_restarts_the_machine_once(server: Server, unhealthy_release: str, phase: Phase) -> None:
    server.node.unhealthy_release = unhealthy_release
    for expected in (Phase.ACTIVATING, phase, phase):
        assert server.node.follower.act_on_reboot(REBOOT).phase == expected
        server.finish_activation()
    assert server.boots == ["a"] and not server.node.installations


def test_an_old_order_to_reboot_does_not_run(server: Server) -> None:
    progress.store(server.system, replace(WAITING, sequence=6))
    assert server.node.follower.act_on_reboot(REBOOT).phase == Phase.READY


def catch_up(server: Server, offer: Offer) -> None:
    installation = new_machine.plan(server.system, identity.Machine(node="worker-1", role="worker"), offer, [offer])
    assert installation
    new_machine.update_os(server.system, installation, [offer.source])


def begin_to_catch_up(server: Server, monkeypatch: pytest.MonkeyPatch) -> Offer:
    monkeypatch.setattr("nodebake.agent.update.machine.prepare.blobs.fetch_to", Mock())  # the server has the downloads
    monkeypatch.setattr(files, "check_space_for_update", Mock())
    server.node.write(paths.NEW_MACHINE, "")
    offer = Offer("", WITH_OS, Mock())
    with pytest.raises(Restart):
        catch_up(server, offer)
    server.boot()
    return offer


def test_a_new_machine_can_return_to_the_system_of_its_iso(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    installed = os_trial.running_version(server.system)
    begin_to_catch_up(server, monkeypatch)
    last = activation.load(server.system)
    assert (last.way_back_os_version, last.new_generation) == (installed, WITH_OS.generation.number)
    assert not last.is_running


def test_a_new_machine_commits_its_trial_before_it_joins(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    begin_to_catch_up(server, monkeypatch)
    new_machine.finish(server.system)
    server.boot()
    server.assert_runs("new", "old")
    assert (server.esp / SHIM).read_text() == "new"


def test_a_new_machine_does_not_repeat_a_failed_trial(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    offer = begin_to_catch_up(server, monkeypatch)
    server.boot()
    with pytest.raises(UpdateError, match="ended in a hang"):
        catch_up(server, offer)
    server.assert_runs("old", "old")


def test_a_new_machine_keeps_its_system_if_the_cluster_has_no_image(server: Server) -> None:
    source = Mock(send=Mock(side_effect=NotFoundError("")))
    server.node.write(paths.NEW_MACHINE, "")
    catch_up(server, Offer("", WITH_OS, source))
    assert server.variables == {"good": "a"}
