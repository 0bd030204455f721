"""The steps of an installation: check the machine, verify the ISO, write, read back, restart."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from nodebake.installer import disks, encryption, firmware, passphrase, seed, writing
from nodebake.installer.console import Console
from nodebake.installer.disks import Disk, Esp
from nodebake.installer.machine import Machine
from nodebake.installer.policy import Policy
from nodebake.installer.programs import mounted, reported_as
from nodebake.installer.seed import Seed
from nodebake.protocol import disk_layout, os_image
from nodebake.protocol.errors import AgentError
from nodebake.protocol.installer_settings import Settings
from nodebake.protocol.manifest import fingerprint_of

_BOOT_FILES = Path("/")
_MEDIA = Path("/media")
_DECRYPTED_TARBALL = Path("/node.tar")
_RETRY_SECONDS = 5
_CHECK_DISK = "check or replace the disk, check the drive with the ISO, and restart"


class Plan(NamedTuple):
    """An installation that may begin.

    Attributes:
        drive: Has the seed.
        targets: The disk to overwrite, or the two disks of a mirror with the smaller disk first.
    """

    seed: Seed
    drive: Disk
    targets: tuple[Disk, ...]


def main() -> None:
    """Install the machine, or pass on to its operating system. The machine restarts when this function returns."""
    console = Console([Path("/dev", name) for name in Path("/sys/class/tty/console/active").read_text().split()])
    reinstall = "nodebake.reinstall" in Path("/proc/cmdline").read_text().split()
    try:
        with ExitStack() as mounts:
            console.step(1, "checking this machine")
            if plan := _wait_for_plan(console, mounts, reinstall=reinstall):
                plan = _verify(console, plan)
                _confirm_target(plan, reinstall=reinstall)
                _install(console, plan)
    except AgentError as error:
        console.report(error)
    except Exception as error:
        console.report(AgentError(f"cannot continue the installation: {error!r}", seed.COPY_AGAIN))
    else:
        return
    signal.pause()  # a restart would remove the message from the screen


def _wait_for_plan(console: Console, mounts: ExitStack, *, reinstall: bool) -> Plan | None:
    """Repeat the checks until they pass, because a disk or the seed may still be attached.

    Returns:
        None if the next start goes to a system that is already installed.
    """
    was_refused = False
    while True:
        disks.wait_for_devices()
        systems: list[Disk] = []
        try:
            drives = _scan()
            systems = [] if reinstall else drives
            drive = seed.find(drives)
            with reported_as("cannot read the ISO", seed.COPY_AGAIN):
                verified = seed.read(mounts.enter_context(mounted(drive.path, "iso9660", _MEDIA)))
            console.add_serial_port(verified.settings.kernel_args)
            policy = _policy(drives, verified.settings, reinstall=reinstall)
            systems = policy.systems_to_start()
            machine = Machine.observe()
            machine.check_identity(verified)
            if not systems:  # an installed machine must not be asked to renew its ISO
                machine.check_clock(verified)
                if verified.settings.recovery_recipient:
                    encryption.check_tpm()
            return Plan(verified, drive, policy.choose())
        except AgentError as error:
            errors = [error]
        mounts.close()  # unlocks the drive
        # The first refusal stays on the screen for a while, and a slow drive gets a second chance.
        if was_refused and (esps := [disk.esp for disk in systems if disk.esp]):
            try:
                _pass_on(console, esps)
            except AgentError as error:
                errors.append(error)
            else:
                return None
        console.report(*errors)
        was_refused = True
        time.sleep(_RETRY_SECONDS)


def _scan() -> list[Disk]:
    with reported_as("cannot list the disks", "check the disks and their cables"):
        return disks.scan(disks.devices())


def _policy(drives: Sequence[Disk], settings: Settings, *, reinstall: bool) -> Policy:
    link_target = settings.rule.path and os.path.realpath(settings.rule.path)
    data_disks = [os.path.realpath(device) for device in settings.data_disks]
    return Policy(drives, settings.rule, data_disks, disk_layout.esp_name(settings.marker), reinstall, link_target)


def _pass_on(console: Console, esps: Sequence[Esp]) -> None:
    with reported_as("cannot start the installed system", "put its disk first in the firmware's boot order"):
        label = firmware.start_next(esps)
    console.say(f"Nodebake: no disk was changed. Passing on to the entry '{label}'")


def _verify(console: Console, plan: Plan) -> Plan:
    """Verify the ISO, and return the plan with a seed that needs no passphrase."""
    console.say(f"  Machine: {plan.seed.settings.name}")
    for target in plan.targets:
        console.say(f"  Disk:    {target}: {target.summary}")
    console.step(2, "verifying the ISO")
    with reported_as("cannot read the ISO", seed.COPY_AGAIN):
        plan.seed.verify_boot_files(_BOOT_FILES)
        plan = plan._replace(seed=passphrase.unlock(console, plan.seed, _DECRYPTED_TARBALL))
        with console.progress((plan.seed.payload or plan.seed.tarball).stat().st_size, plan.drive.bytes_read):
            plan.seed.verify_tarball(plan.seed.tarball, plan.seed.payload)
    console.say(f"  The ISO is intact, and signed with the key\n  {fingerprint_of(plan.seed.key)}")
    return plan


def _confirm_target(plan: Plan, *, reinstall: bool) -> None:
    """Choose again: a slow controller may have reported further disks during the verification."""
    if _policy(_scan(), plan.seed.settings, reinstall=reinstall).choose() != plan.targets:
        raise AgentError(
            "cannot install this machine: its disks have changed since step 1",
            "restart. If this happens again, set operatingSystem.installDisk.serial in the cluster file, "
            "and build again: doit",
        )


def _install(console: Console, plan: Plan) -> None:
    marker = plan.seed.settings.marker
    slot = {name: _BOOT_FILES / name for name in os_image.SLOT_FILES}
    esp = disk_layout.esp_files(marker, Path(os_image.ESP_TEMPLATE), slot, plan.seed.settings.kernel_args)
    root = disk_layout.root_files(plan.seed.documents, plan.seed.tarball)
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

    console.step(5, "restarting. The ISO may stay in the drive")
