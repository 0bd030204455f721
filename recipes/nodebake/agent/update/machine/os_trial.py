"""The steps of an activation that restart the machine, or change its operating system. Each step can be repeated.

All functions raise UpdateError or OSError.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from nodebake.protocol import os_image, paths
from nodebake.protocol.artifacts.installer_settings import needed_memory_mib
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.machine import interfaces, kernel_memory
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.updates.update_round import SlotContent

from ...host import files, identity, mirror, slots
from ...host.slots import RunningOs
from ...host.system import System, run
from ...install.checks import preflight

log = logging.getLogger(__name__)

_SHUTDOWN_S = 300  # the kubelet delays a shutdown while it ends its pods


def running_version(system: System) -> str:
    """Return os_image.slot_version() of the running slot, or "" if the machine has its own Linux."""
    current = slots.running(system)
    return current.slot_version if current else ""


def download_path(system: System, digest: str) -> Path:
    """Return where the preparation puts the file of a slot that has this SHA-256."""
    return system.path(f"{paths.UPDATE_FOLDER}/{digest}.os")


def collect_local_files(system: System, new_os: SlotContent) -> list[Part]:
    """Put the files that need no download at their download_path(), and return the other parts.

    If only the kernel arguments change, the bundle has no image, and the running slot is the source.
    A slot that the machine's memory cannot start is refused.
    """
    _check_memory(system, new_os)
    digests = new_os.files
    arguments = download_path(system, digests.pop(os_image.ARGUMENTS))
    files.write_atomic(arguments, os_image.arguments_file(new_os.kernel_args))
    current = slots.running(system)
    if not current or current.version != new_os.image.version or slots.damaged_files(system, current.slot, digests):
        return list(new_os.image.parts)
    files.check_space_for_update(system, paths.UPDATE_FOLDER, sum(part.size for part in new_os.image.parts))
    with slots.mounted(system) as esps:
        for name, digest in digests.items():
            files.fsync(shutil.copyfile(esps[0] / "os" / current.slot / name, download_path(system, digest)))
    return []


def _check_memory(system: System, new_os: SlotContent) -> None:
    current = slots.running(system)
    if current is None or current.kernel_args == new_os.kernel_args:
        return
    total_mib = preflight.memory_mib(system)
    usable_mib = kernel_memory.usable_mib(new_os.kernel_args, total_mib)
    if usable_mib >= kernel_memory.usable_mib(current.kernel_args, total_mib) > 0:
        return  # the machine already runs with as little memory
    image_mib = sum(part.size for part in new_os.image.parts if part.name.endswith(os_image.IMAGE)) >> 20
    needed_mib = needed_memory_mib(identity.identity(system).role) + image_mib
    if usable_mib < needed_mib:
        raise UpdateError(
            f"cannot prepare the update: the kernel arguments leave {usable_mib} of the machine's {total_mib} MiB"
            f" of memory, but the system needs {needed_mib} MiB",
            "On the build host, reserve less in operatingSystem.kernelArgs, and run: doit update",
        )


def request(system: System, current: RunningOs, digests: Mapping[str, str], seconds: int) -> None:
    """Fill the other slot, and let the next start try that slot.

    Args:
        digests: Name -> SHA-256 (hex) of the downloaded files. Empty if the slot has its files already.
        seconds: Time after which the watchdog ends a trial that makes no progress.
    """
    if digests:
        log.info("writing the new operating system into slot %s", current.other_slot)
        slots.write_other(system, current, {name: download_path(system, digest) for name, digest in digests.items()})
        if damaged := slots.damaged_files(system, current.other_slot, digests):
            raise UpdateError(
                f"cannot write {damaged[0]} into slot {current.other_slot}: the disk returns different data",
                "Check that machine's disk: sudo dmesg",
            )
    _keep_interface_names(system)
    slots.request_trial(system, current, seconds)


def _keep_interface_names(system: System) -> None:
    """Tie the default interface's name to the present adapter, which the other slot may name differently."""
    try:
        for path, text in Choices.read(system.root).name_files(interfaces.scan(system.root, bring_up=False)).items():
            files.write_atomic(system.path(path), text, mode=0o644)
    except OSError as error:  # few kernels rename an interface, and a trial without a network ends in the old slot
        log.warning("cannot keep the name of the default interface: %s", error)


def restart(system: System) -> NoReturn:
    """Restart the machine, and wait until systemd ends this program."""
    log.info("restarting this machine")
    slots.extend_trial(system)
    result = run(["systemctl", "reboot"], seconds=_SHUTDOWN_S, errors=True)
    time.sleep(_SHUTDOWN_S)  # also after an error, which the shutdown itself may have caused
    raise UpdateError(f"cannot restart the machine: {result.error or result.text.strip() or 'it does not shut down'}")


def explain_fallback(system: System, current: RunningOs, digests: Mapping[str, str]) -> str:
    """Return why the machine does not run the operating system that request() has asked for."""
    if slots.is_on_trial(system):
        return f"slot {current.slot} has the version {current.slot_version}"
    slot = current.other_slot
    reasons = [f"the boot loader cannot load slot {slot}"] if current.unloadable_slot else []
    reasons += [f"{name} in slot {slot} is damaged" for name in slots.damaged_files(system, slot, digests)]
    return ", and ".join(reasons) or f"the trial of slot {slot} ended in a hang, a crash or a power failure"


def accept(system: System) -> None:
    """Keep the running operating system."""
    slots.extend_trial(system)
    slots.commit(system)
    log.info("this machine now boots the operating system %s", running_version(system))


def update_loaders(system: System) -> bool:
    """Install the boot loaders of the running system. Return whether the machine has to prove them by a restart."""
    system.path(paths.LOADER_WARNING).unlink(missing_ok=True)
    try:
        return slots.update_loaders(system)
    except (UpdateError, OSError) as error:  # the old loaders have just started this system
        warning = f"cannot update the boot loaders: {error}. Read {paths.RUNBOOK}/update-the-cluster.md"
        log.warning("%s", warning)
        files.write_atomic(system.path(paths.LOADER_WARNING), warning)
        return False


def abandon(system: System) -> None:
    """Leave a trial by a restart, or withdraw the request for a trial that has not begun."""
    if slots.is_on_trial(system):
        restart(system)
    if system.exists(paths.REBOOT_PENDING):
        slots.commit(system)
    elif mirror.read(system):  # GRUB has cleared the request only on the disk that it has started from
        with suppress(UpdateError, OSError):  # the files must be restored anyway, and the watchdog ends a stray trial
            slots.commit(system)
