"""The steps of an installation: check the machine, verify the ISO, write, read back, restart."""

from __future__ import annotations

import signal
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from nodebake.installer import clock, disks, encryption, firmware, hardware, network, passphrase, seed, writing
from nodebake.installer.console import Console, explain
from nodebake.installer.dialogue import Dialogue
from nodebake.installer.disks import Disk, Esp
from nodebake.installer.hardware_check import Answers, HardwareCheck, Purpose
from nodebake.installer.machine import Machine
from nodebake.installer.programs import mounted, reported_as
from nodebake.installer.seed import Seed
from nodebake.protocol import os_image
from nodebake.protocol.artifacts import disk_layout
from nodebake.protocol.artifacts.manifest import fingerprint_of
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine.choices import Choices

_BOOT_FILES = Path("/")
_MEDIA = Path("/media")
_DECRYPTED_TARBALL = Path("/node.tar")
_RETRY_SECONDS = 5
_PASS_ON_SECONDS = 30  # until another operating system starts
_ATTENDED_SECONDS = 600  # the same, after somebody has pressed Enter
_CHECK_DISK = "check or replace the disk, check the drive with the ISO, and restart"


class Plan(NamedTuple):
    """An installation that may begin.

    Attributes:
        drive: Has the seed.
        targets: The disk to overwrite, or the two disks of a mirror with the smaller disk first.
        to_erase: Data disks that have to be emptied.
    """

    seed: Seed
    drive: Disk
    targets: tuple[Disk, ...]
    to_erase: Sequence[Disk] = ()
    choices: Choices = Choices()


def main() -> None:
    """Install the machine, or pass on to its operating system. The machine restarts when this function returns."""
    console = Console([Path("/dev", name) for name in Path("/sys/class/tty/console/active").read_text().split()])
    options = Path("/proc/cmdline").read_text().split()
    try:
        if "nodebake.hardware" in options:
            _show_hardware(console)
        else:
            _run_steps(console, reinstall="nodebake.reinstall" in options)
    except AgentError as error:
        console.say(explain(error))
    except Exception as error:
        console.say(explain(AgentError(f"cannot continue the installation: {error!r}", seed.COPY_AGAIN)))
    else:
        return
    signal.pause()  # a restart would remove the message from the screen


def _show_hardware(console: Console) -> None:
    console.say("Nodebake: detecting this machine's hardware")
    prompt = (
        "This is an entry for `nodes` in the cluster file. No disk was changed.\n"
        "Power off, or type restart. After a restart, the ISO may install this machine."
    )
    devices = disks.wait_for_devices(None)
    while console.show(hardware.node_entry(*_observe()), prompt, _RETRY_SECONDS) != "restart":
        devices = disks.wait_for_devices(devices)


def _run_steps(console: Console, *, reinstall: bool) -> None:
    dialogue = Dialogue(console)
    while True:
        with ExitStack() as mounts:
            console.step(1, "checking this machine")
            plan = _wait_for_plan(console, dialogue, mounts, reinstall=reinstall)
            if plan is None:
                return
            plan = _verify(console, plan)
            # A slow controller or switch may have reported a further disk or link during the verification.
            network.wait_for_links(plan.seed.settings, plan.choices)
            machine, drives = _observe()
            check = _check_hardware(machine, drives, plan.seed, dialogue.answers, reinstall=reinstall)
            if not check.problems and _plan(plan.seed, plan.drive, check) == plan:
                for warning in check.warnings:
                    console.say(f"  Warning: {warning}")
                _install(console, plan)
                return
            console.say("  The disks or the network have changed since step 1")


def _wait_for_plan(console: Console, dialogue: Dialogue, mounts: ExitStack, *, reinstall: bool) -> Plan | None:
    """Repeat the checks until they pass, because a disk, a link, the time, an answer or the seed may still arrive.

    Returns:
        None if the next start goes to a system that is already installed.
    """
    devices = None
    first_refusal = float("inf")
    while True:
        devices = disks.wait_for_devices(devices)
        systems: list[Disk] = []
        check = None
        notes = []
        try:
            machine, drives = _observe()
            systems = [] if reinstall else drives
            drive = seed.find(drives)
            with reported_as("cannot read the ISO", seed.COPY_AGAIN):
                verified = seed.read(mounts.enter_context(mounted(drive.path, "iso9660", _MEDIA)))
            console.add_serial_port(verified.settings.kernel_args)
            dialogue.begin(verified.settings)
            check = _check_hardware(machine, drives, verified, dialogue.answers, reinstall=reinstall)
            systems = check.policy.systems_to_start()
            notes.append(hardware.listing(machine, drives, check.policy.exclusion))
            machine.check_architecture(verified)
            errors = check.problems + _machine_problems(machine, verified, check)
            if not errors:
                return _plan(verified, drive, check)
        except AgentError as error:
            errors = [error]
            check = None  # no answer helps
        mounts.close()  # unlocks the drive
        if esps := [disk.esp for disk in systems if disk.esp]:
            # The first refusal stays on the screen for a while, and a slow drive gets a second chance.
            start = first_refusal
            if check and check.questions:
                start = max(first_refusal + _PASS_ON_SECONDS, console.last_input + _ATTENDED_SECONDS)
                notes.insert(0, f"The other system starts after {_PASS_ON_SECONDS} seconds, unless you press Enter.")
            try:
                if time.monotonic() >= start:
                    _pass_on(console, esps)
                    return None
            except AgentError as error:
                errors.append(error)
        first_refusal = min(first_refusal, time.monotonic())
        dialogue.ask("\n".join([*map(explain, errors), *notes]), check, _RETRY_SECONDS)


def _observe() -> tuple[Machine, list[Disk]]:
    with reported_as("cannot list the disks and interfaces", "check the disks and their cables"):
        return Machine.observe(), disks.scan(disks.devices())


def _check_hardware(
    machine: Machine, drives: list[Disk], verified: Seed, answers: Answers, *, reinstall: bool
) -> HardwareCheck:
    """Compare a machine with a seed. `wipe` applies only to the hardware and the time for which it was meant."""
    settings = verified.settings
    identity_problems = machine.identity_problems(verified)
    if identity_problems or machine.wipe_problems(verified):
        settings = settings._replace(rule=settings.rule._replace(wipe=False))
    check = HardwareCheck(settings, machine.interfaces, drives, answers, reinstall)
    check.check_identity(identity_problems, answers)
    starts_other_system = check.policy.systems_to_start() and not check.targets
    if not starts_other_system and not check.is_open(Purpose.MACHINE, Purpose.INTERFACE):
        check.check_network(network.check(settings, machine.interfaces, check.choices), answers)
    return check


def _plan(verified: Seed, drive: Disk, check: HardwareCheck) -> Plan:
    return Plan(verified, drive, check.targets, check.to_erase, check.choices)


def _machine_problems(machine: Machine, verified: Seed, check: HardwareCheck) -> list[AgentError]:
    """Check memory, clock and TPM, and ask the time servers if the clock is wrong."""
    problems = machine.memory_problems(verified, (_BOOT_FILES / os_image.IMAGE).stat().st_size)
    wipe_problems = [] if check.targets or check.policy.installed else machine.wipe_problems(verified)
    if check.policy.systems_to_start() and not check.targets and not wipe_problems:
        return problems  # an installed machine must not be asked to renew its ISO
    clock_problems = machine.clock_problems(verified) + wipe_problems
    has_network = not check.is_open(Purpose.MACHINE, Purpose.INTERFACE, Purpose.NETWORK)
    try:
        if clock_problems and verified.settings.ntp and has_network:
            clock.start_synchronizing(verified.settings, check.choices)
        if verified.settings.recovery_recipient:
            encryption.check_tpm()
    except AgentError as error:
        problems.append(error)
    return clock_problems + problems


def _pass_on(console: Console, esps: Sequence[Esp]) -> None:
    with reported_as("cannot start the installed system", "put its disk first in the firmware's boot order"):
        label = firmware.start_next(esps)
    console.say(f"Nodebake: no disk was changed. Booting the entry '{label}'")


def _verify(console: Console, plan: Plan) -> Plan:
    """Verify the ISO, and return the plan with a seed that needs no passphrase."""
    console.say(f"  Machine: {plan.seed.settings.name}")
    for target in (*plan.targets, *plan.to_erase):
        console.say(f"  Disk:    {target}: {target.summary}")
    for choice in plan.choices._replace(system_disks=()).describe():
        console.say(f"  Chosen:  {choice}")
    console.step(2, "verifying the ISO")
    with reported_as("cannot read the ISO", seed.COPY_AGAIN):
        plan.seed.verify_boot_files(_BOOT_FILES)
        plan = plan._replace(seed=passphrase.unlock(console, plan.seed, _DECRYPTED_TARBALL))
        with console.progress((plan.seed.payload or plan.seed.tarball).stat().st_size, plan.drive.bytes_read):
            plan.seed.verify_tarball(plan.seed.tarball, plan.seed.payload)
    console.say(f"  The ISO is intact, and signed with the key\n  {fingerprint_of(plan.seed.key)}")
    return plan


def _overwrite_plain_data(console: Console, plan: Plan) -> None:
    """Fill used disks with zeros, because encryption leaves the old data in all blocks that are not written again."""
    owner = disk_layout.esp_name(plan.seed.settings.marker)
    used = [disk for disk in (*plan.targets, *plan.to_erase) if disk.may_have_plain_data(owner)]
    # After a power cut, the marks keep an old mirror from starting, and make the installer overwrite the disks again.
    for disk in used:
        with reported_as(f"cannot write {disk.path}", _CHECK_DISK):
            writing.erase(disk.path, disks.unfinished_mark(owner if disk in plan.targets else ""))
    for disk in used:
        console.say(f"  Overwriting the old data on {disk.path}. A large disk can take hours")
        with reported_as(f"cannot write {disk.path}", _CHECK_DISK), console.progress(disk.size, disk.bytes_written):
            writing.zero_out(disk.path)


def _install(console: Console, plan: Plan) -> None:
    marker = plan.seed.settings.marker
    slot = {name: _BOOT_FILES / name for name in os_image.SLOT_FILES}
    esp = disk_layout.esp_files(marker, Path(os_image.ESP_TEMPLATE), slot, plan.seed.settings.kernel_args)
    root = disk_layout.root_files(plan.seed.documents, plan.seed.tarball)
    root |= plan.choices.files()
    if plan.seed.payload:
        root[disk_layout.PAYLOAD] = plan.seed.payload
    recovery_key = None
    if recipient := plan.seed.settings.recovery_recipient:
        recovery_key, esp[os_image.RECOVERY_KEY] = encryption.new_recovery_key(recipient)
        root[disk_layout.RECOVERY_KEY] = recovery_key
        root[f"{disk_layout.RECOVERY_KEY}.age"] = esp[os_image.RECOVERY_KEY]
    installation = writing.Installation(plan.targets, plan.seed, esp, root, recovery_key)
    size = sum(file.stat().st_size for file in (esp | root).values() if isinstance(file, Path))

    names = " and ".join(target.path for target in plan.targets)
    console.step(3, f"writing {names}")
    if recovery_key:
        _overwrite_plain_data(console, plan)
    for disk in plan.to_erase:
        with reported_as(f"cannot write {disk.path}", _CHECK_DISK):
            writing.erase(disk.path)
    with (
        reported_as(f"cannot write {names}", _CHECK_DISK),
        console.progress(size * len(plan.targets), lambda: sum(target.bytes_written() for target in plan.targets)),
    ):
        installation.write()

    for target in plan.targets:
        console.step(4, f"reading {target.path} back")
        with reported_as(f"cannot read {target.path} back", _CHECK_DISK), console.progress(size, target.bytes_read):
            installation.read_back(target.path)
    with reported_as(f"cannot write {names}", _CHECK_DISK):
        esps = [installation.commit(target.path) for target in plan.targets]
    try:
        firmware.put_first(esps)
    except OSError as error:  # the ISO starts the disk too, and most firmware finds the default loader
        console.say(f"  Warning: {error}\n  -> put the disk first in the firmware's boot order")

    console.step(5, "restarting")
