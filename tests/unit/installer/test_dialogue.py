"""Step 1 of the installer at a real terminal. Only the hardware, the network, the ISO and the writing are replaced."""

import os
import select
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from nodebake.installer import clock, disks, hardware, main, network, seed
from nodebake.installer.console import Console
from nodebake.installer.disks import Content, Disk, Esp
from nodebake.installer.machine import Machine
from nodebake.protocol.artifacts.installer_settings import DiskRule, Settings
from nodebake.protocol.machine.interfaces import Interface
from nodebake.protocol.machine.neighbours import Fault, Finding
from tests.support.builder.cluster_files import load

ISO = Disk("/dev/test-iso", 1 << 30, Content.MEDIA, label="cidata")
WIRED = Interface("enp0s4", "52:54:00:00:00:04", True, "ixgbe")
UNPLUGGED = Interface("enp0s5", "52:54:00:00:00:05", False, "ixgbe")
BUILT = 1_800_000_000


def disk(name: str, content: Content = Content.EMPTY, summary: str = "empty", **facts: Any) -> Disk:
    port = f"/dev/disk/by-path/pci-0000:3b:00.0-{name}"
    return Disk(f"/dev/{name}", 480 * 10**9, content, summary, model="PM893", serial=name.upper(), port=port, **facts)


EMPTY = disk("blank")
USED = disk("used", Content.DATA, "xfs archive")
LINUX = disk("linux", Content.SYSTEM, "an operating system", esp=Esp("/dev/linux", 1, ""))
OWN = LINUX._replace(owner="nodebake-me")


class Installer:
    """Runs in a thread. A test may change `machine` and `disks` at any time."""

    def __init__(self, pool: ThreadPoolExecutor, keyboard: int, console: Console) -> None:
        self.machine = Machine("amd64", [WIRED, UNPLUGGED], "CZ01", BUILT, 4096)
        self.disks = [EMPTY]
        self.calls = Mock()
        self.calls.verify.side_effect = lambda _, plan: plan
        self.calls.check.return_value = []
        self._pool = pool
        self._keyboard = keyboard
        self._console = console
        self._output = ""

    def start(self, interface: str = "enp0s4", *, reinstall: bool = False, **changes: Any) -> None:
        settings = Settings("w1", "amd64", "os/me-me", True, DiskRule(), {}, {"ethernets": {interface: {}}}, [], 900)
        fields = {"macs": "", "serial": "CZ01", "from": BUILT, "until": 2 * BUILT}
        self.calls.read.return_value = Mock(settings=settings._replace(**changes), manifest=Mock(fields=fields))
        self._run = self._pool.submit(main._run_steps, self._console, reinstall=reinstall)

    def expect(self, text: str, answer: str | None = None) -> str:
        """Wait for a text, type the answer, and return what a terminal of 24 lines has shown above the input."""
        while text not in self._output:
            assert select.select([self._keyboard], [], [], 10)[0], (self._output, self._run)
            self._output += os.read(self._keyboard, 4096).decode()
        before, _, self._output = self._output.partition(text)
        lines = (before + text).splitlines()
        assert max(map(len, lines)) < 80
        if answer is not None:
            assert not self.calls.install.called
            os.write(self._keyboard, f"{answer}\r".encode())
        return " ".join(" ".join(lines[-23:]).split())

    def plan(self) -> Any:
        """Return the plan that was installed, or None."""
        self._run.result(10)
        return self.calls.install.call_args and self.calls.install.call_args.args[1]


@pytest.fixture
def installer(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Installer]:
    keyboard, terminal = os.openpty()
    (tmp_path / "os.img").write_bytes(bytes(1 << 20))
    with ThreadPoolExecutor(1) as pool:
        running = Installer(pool, keyboard, Console([Path(os.ttyname(terminal))]))
        for name in ("verify", "install", "pass_on"):
            monkeypatch.setattr(main, f"_{name}", getattr(running.calls, name))
        for module, name in ((seed, "read"), (disks, "wait_for_devices"), (clock, "start_synchronizing")):
            monkeypatch.setattr(module, name, getattr(running.calls, name))
        monkeypatch.setattr(network, "check", running.calls.check)
        monkeypatch.setattr(main, "_observe", lambda: (running.machine, [ISO, *running.disks]))
        monkeypatch.setattr(main, "mounted", lambda *_: nullcontext())
        monkeypatch.setattr(main, "_RETRY_SECONDS", 0.01)
        monkeypatch.setattr(main, "_BOOT_FILES", tmp_path)
        yield running
        running.calls.wait_for_devices.side_effect = SystemExit
    os.close(keyboard)
    os.close(terminal)


def test_one_screen_has_all_problems_and_the_hardware(installer: Installer) -> None:
    installer.machine = installer.machine._replace(clock=0, memory_mib=900)
    installer.disks = [USED]
    installer.start("eno1")
    screen = installer.expect("instead of eno1:")
    for text in (
        "the interface eno1 is missing",
        "no suitable disk is empty",
        "it has 900 MiB of memory, but needs 901 MiB",
        "Clock: 1970-01-01 00:00 UTC. Built: 2027-01-15 08:00 UTC",
        "enp0s4 52:54:00:00:00:04 link ixgbe enp0s5 52:54:00:00:00:05 no link ixgbe",
        f"/dev/used, 447.0 GiB, PM893, serial USED: xfs archive {USED.port}",
    ):
        assert text in screen


def test_huge_pages_have_to_fit_into_the_memory(installer: Installer) -> None:
    installer.start(kernel_args="hugepages=2000")
    assert "leave 96 MiB of memory, but the system needs 901 MiB" in installer.expect("operatingSystem.kernelArgs")
    assert not installer.calls.install.called


def test_a_long_list_has_pages(installer: Installer) -> None:
    installer.disks = [disk(f"bay{number}") for number in range(24)]
    installer.start()
    screens = " ".join(installer.expect("for the system:", answer) for answer in ("", "", "bay7"))
    assert all(text in screens for text in ("24 disks are empty", *map(str, installer.disks)))
    assert installer.plan().targets == (disk("bay7"),)


def test_a_disk_that_is_too_small_for_the_images_can_be_chosen(installer: Installer) -> None:
    installer.start(disk_gib=448)
    assert "/dev/blank is too small for the images" in installer.expect("for the system:", "blank")
    assert installer.plan().targets == (EMPTY,)


def test_the_time_comes_through_the_chosen_interface(installer: Installer) -> None:
    installer.machine = installer.machine._replace(clock=0)
    installer.start("enp0s5", ntp=["10.0.0.2"])
    assert "enp0s5 has no link" in installer.expect("instead of enp0s5:", "enp0s5")
    installer.expect("type enp0s5 again", "enp0s4")
    installer.expect("wait for the time from 10.0.0.2")
    installer.machine = installer.machine._replace(clock=BUILT)
    assert installer.plan().choices.interfaces == {"enp0s5": WIRED.selector}
    assert installer.calls.start_synchronizing.call_args_list[0].args[1] == installer.plan().choices


def test_only_a_disk_that_is_named_twice_in_a_row_is_wiped(installer: Installer) -> None:
    installer.disks = [USED, LINUX]
    installer.start()
    installer.expect("for the system:", "test-iso")
    installer.expect("Cannot use test-iso", "used")
    installer.expect("DESTROY all data on this disk, type used again", "yes")
    installer.expect("Nothing was selected", "used")
    installer.expect("type used again", "linux")
    installer.expect("type linux again")
    installer.disks = [USED, LINUX._replace(serial="SWAPPED")]
    installer.expect("for the system:", "linux")
    installer.expect("type linux again", "/dev/linux")
    assert installer.plan().targets == (installer.disks[1],)


@pytest.mark.parametrize(
    ("now", "target", "reinstall"), [(BUILT, USED, False), (2 * BUILT, EMPTY, False), (2 * BUILT, OWN, True)]
)
def test_a_worker_installs_without_a_question(installer: Installer, now: int, target: Disk, reinstall: bool) -> None:
    installer.machine = installer.machine._replace(clock=now)
    installer.disks = [target]
    installer.start(reinstall=reinstall, expires=False, is_worker=True, rule=DiskRule(serial=target.serial, wipe=True))
    assert installer.plan().targets == (target,)


@pytest.mark.parametrize("target", [USED, LINUX])
def test_an_expired_iso_wipes_only_after_a_confirmation(installer: Installer, target: Disk) -> None:
    installer.machine = installer.machine._replace(clock=2 * BUILT)
    installer.disks = [target]
    installer.start(expires=False, is_worker=True, rule=DiskRule(serial=target.serial, wipe=True), ntp=["10.0.0.2"])
    assert "an expired ISO ignores wipe" in installer.expect("for the system:", target.path)
    installer.expect("DESTROY all data on this disk", target.path)
    assert installer.plan().targets == (target,)
    assert installer.calls.start_synchronizing.called


def test_a_confirmation_lapses_if_another_disk_gets_the_name(installer: Installer) -> None:
    def swap(_: Console, plan: main.Plan) -> main.Plan:
        installer.disks = [USED._replace(serial="SWAPPED")]
        return plan

    installer.disks = [USED]
    installer.calls.verify.side_effect = swap
    installer.start()
    installer.expect("for the system:", "used\rused")
    installer.expect("have changed since step 1")
    installer.expect("for the system:", "")


def test_an_unattended_machine_continues_with_a_late_disk_and_link(installer: Installer) -> None:
    installer.disks = []
    installer.machine = installer.machine._replace(interfaces=[UNPLUGGED])
    installer.start("auto")
    installer.expect("it has no disk")
    installer.disks = [EMPTY]
    assert "no interface is named" in installer.expect("serial BLANK")
    installer.machine = installer.machine._replace(interfaces=[UNPLUGGED._replace(has_link=True)])
    assert installer.plan().choices.interfaces == {"auto": "Name=enp0s5"}


def test_each_fault_of_the_network_is_ignored_separately(installer: Installer) -> None:
    taken = ("enp0s4", Finding(Fault.TAKEN_ADDRESS, "a printer has the address", "free it"))
    small = ("enp0s4", Finding(Fault.SMALL_MTU, "no jumbo frames", "allow them"))
    installer.calls.check.side_effect = chain([[taken]], repeat([taken, small]))
    with patch.object(main, "_RETRY_SECONDS", 10):
        installer.start()
        assert "a printer has the address -> free it" in installer.expect("Or type ignore:", "blank")
        installer.expect("Nothing was selected", "ignore")
        installer.expect("are ignored")
        screen = installer.expect("no jumbo frames", "ignore")
        assert "printer" not in screen
        assert installer.plan().choices.ignores_network


def test_the_interface_that_reaches_the_site_can_be_chosen(installer: Installer) -> None:
    swapped = [("enp0s4", Finding(Fault.OTHER_INTERFACE, "the gateway answers on enp0s5", "check the cables"))]
    installer.machine = installer.machine._replace(interfaces=[WIRED, UNPLUGGED._replace(has_link=True)])
    installer.calls.check.side_effect = lambda _settings, _cards, choices: [] if choices.interfaces else swapped
    installer.start()
    installer.expect("instead of enp0s4:", "enp0s5")
    assert installer.plan().choices.interfaces == {"enp0s4": UNPLUGGED.selector}


def test_an_answer_that_comes_during_the_verification_stops_the_installer(installer: Installer) -> None:
    silent = [("enp0s4", Finding(Fault.NO_ANSWER, "nobody answers", "check the cable"))]
    taken = [("enp0s4", Finding(Fault.TAKEN_ADDRESS, "a printer has the address", "free it"))]
    installer.calls.check.side_effect = chain([silent], repeat(taken))
    installer.start()
    installer.expect("have changed since step 1")
    installer.expect("a printer has the address")
    assert not installer.calls.install.called
    installer.calls.check.side_effect = repeat(silent)
    installer.expect("Warning: nobody answers. Check the cable")
    assert not installer.plan().choices.ignores_network


def test_the_time_servers_are_not_asked_from_a_taken_address(installer: Installer) -> None:
    installer.machine = installer.machine._replace(clock=0)
    installer.calls.check.return_value = [("enp0s4", Finding(Fault.TAKEN_ADDRESS, "a printer has it", "free it"))]
    installer.start(ntp=["10.0.0.1"])
    installer.expect("Or type ignore:")
    assert not installer.calls.start_synchronizing.called


def test_data_disks_and_a_mirror_are_chosen(installer: Installer) -> None:
    kept = disk("kept", Content.DATA, "ext4", label="nb-000000002")
    installer.disks = [USED, kept, EMPTY, disk("second"), disk("third")]
    installer.start(rule=DiskRule(mirror=True), data_disks={"/dev/typo": "nb-000000001", kept.path: kept.label})
    assert "/dev/typo is missing" in installer.expect("as the data disk /dev/typo:", "kept")
    installer.expect("it has this machine's data", "used")
    installer.expect("type used again", "used")
    installer.expect("first half", "third")
    installer.expect("second half", "third")
    installer.expect("already chosen", "blank")
    plan = installer.plan()
    assert (plan.targets, plan.to_erase) == ((disk("third"), EMPTY), [USED])
    assert plan.choices.disks == {"/dev/typo": USED.port}


def test_a_data_disk_from_before_a_change_of_encryption_needs_a_decision(installer: Installer) -> None:
    old = disk("old", Content.DATA, "crypto_LUKS", label="nb-000000001")
    installer.disks = [old, EMPTY]
    installer.start(data_disks={old.path: old.label})
    installer.expect("as the data disk /dev/old:", "old")
    installer.expect("type old again", "old")
    assert installer.plan().to_erase == [old]


def test_a_used_data_disk_stops_the_installation(installer: Installer) -> None:
    installer.disks = [USED, EMPTY]
    installer.start(data_disks={USED.path: "nb-000000001"})
    installer.expect("the data disk /dev/used is not empty", "")


def test_a_reinstallation_leaves_no_second_installation(installer: Installer) -> None:
    installer.disks = [OWN, EMPTY]
    installer.start(reinstall=True, rule=DiskRule(serial="TYPO"))
    installer.expect("for the system:", "blank")
    installer.expect("would stay on /dev/linux", "linux\rlinux")
    assert installer.plan().targets == (OWN,)


def test_no_answer_installs_the_iso_of_another_machine(installer: Installer) -> None:
    installer.disks = [USED]
    installer.start(arch="arm64")
    installer.expect(USED.port, "used\rused")
    for _ in range(2):
        assert "type" not in installer.expect("the ISO is for another machine")
    assert not installer.calls.install.called


def test_other_hardware_is_installed_after_a_confirmation_and_never_wiped_unasked(installer: Installer) -> None:
    installer.machine = installer.machine._replace(serial="CZ02")
    installer.disks = [USED]
    installer.start(rule=DiskRule(serial="USED", wipe=True))
    assert "w1 has the serial CZ01. This machine has: CZ02" in installer.expect("w1:", "used")
    installer.expect("not in the list", "w1")
    installer.expect("type w1 again", "w1")
    installer.expect("for the system:", "used\rused")
    assert installer.plan().choices.replaced == ["CZ01"]


def test_replaced_hardware_starts_its_installation_without_a_question(installer: Installer) -> None:
    installer.machine = installer.machine._replace(serial="CZ02")
    installer.disks = [OWN]
    installer.start()
    assert installer.plan() is None


def test_an_installed_machine_starts_without_a_question(installer: Installer) -> None:
    installer.disks = [OWN, EMPTY]
    installer.start("eno1")
    assert installer.plan() is None


def test_another_system_waits_only_for_an_operator(installer: Installer, monkeypatch: pytest.MonkeyPatch) -> None:
    installer.disks = [LINUX]
    installer.start()
    installer.expect("unless you press Enter", "")
    installer.expect("unless you press Enter")
    monkeypatch.setattr(main, "_PASS_ON_SECONDS", 0)
    time.sleep(0.1)
    assert not installer.calls.pass_on.called
    monkeypatch.setattr(main, "_ATTENDED_SECONDS", 0)
    assert installer.plan() is None


@pytest.mark.parametrize(("serial", "rule"), [("0123", DiskRule(serial="0123")), ("", DiskRule(path=USED.port))])
def test_the_cluster_file_accepts_the_hardware_entry(tmp_path: Path, serial: str, rule: DiskRule) -> None:
    machine = Machine("arm64", [UNPLUGGED, WIRED], "VMware-42 1a", BUILT, 4096)
    entry = hardware.node_entry(machine, [ISO, USED._replace(serial=serial, summary="xfs label\nkey: " * 20)])
    entry = entry.replace("NAME", "one").replace("ROLE", "control-plane").replace("ADDRESS", "10.1.0.5")
    head = "apiVersion: nodebake/v1\nname: hall\nmachineNetwork: {subnet: 10.1.0.0/24}\nnodes:\n"
    node = load(tmp_path, head + entry).node("one")
    assert (node.arch, node.serial, node.install_disk) == ("arm64", machine.serial, rule)
    assert [(link.name, link.mac) for link in node.network.links] == [(WIRED.name, WIRED.mac)]
