"""The two slots of the operating system on this machine's disk. protocol/os_image.py describes them.

FAT has no journal. So the ESP is mounted only while it changes, and a power failure may damage only the unused slot.
With two boot disks, each change goes to the ESP of every disk in the mirror: the firmware may start either.
Functions that use the ESP raise UpdateError or OSError.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol import os_image, paths
from nodebake.protocol.errors import UpdateError

from . import files, mirror, secure_boot, trial_settings
from .system import System, run

log = logging.getLogger(__name__)

_LONGEST_TRIAL_S = 65535  # with a higher value, softdog would use its default of one minute
_COMMAND_S = 300
_MOUNT_POINTS = (paths.ESP_MOUNT, f"{paths.ESP_MOUNT}2")


@dataclass(frozen=True)
class RunningOs:
    """The operating system that this machine has started.

    Attributes:
        version: The version of the image.
        slot: "a" or "b".
        unloadable_slot: The slot that GRUB has failed to load before this one, or "".
        kernel_args: The operator's kernel arguments, separated by spaces.
    """

    version: str
    slot: str
    unloadable_slot: str = ""
    kernel_args: str = ""

    @property
    def slot_version(self) -> str:
        return os_image.slot_version(self.version, self.kernel_args)

    @property
    def other_slot(self) -> str:
        return "b" if self.slot == "a" else "a"


def running(system: System) -> RunningOs | None:
    """Return the running image, or None if the machine has its own Linux or is a container."""
    options = _kernel_options(system)
    if "slot" not in options:
        return None
    version = (system.text(os_image.VERSION_FILE) or "").strip()
    arguments = re.search(r" nodebake\.args (.*) nodebake\.slot=", system.text("/proc/cmdline") or "")
    return RunningOs(version, options["slot"], options.get("unloadable", ""), arguments[1] if arguments else "")


def is_on_trial(system: System) -> bool:
    """Return whether the running slot still waits for commit()."""
    return _active_watchdog(system) is not None


def write_other(system: System, current: RunningOs, sources: Mapping[str, Path]) -> None:
    """Replace the files of the unused slot by `sources`, which maps each name to a file."""
    if is_on_trial(system):
        raise UpdateError(
            f"cannot write slot {current.other_slot}: the machine runs slot {current.slot} only as a trial",
            "Restart the machine, and try again",
        )
    with mounted(system) as esps:
        _set_variables(esps, {"good": current.slot})  # differs if GRUB could not load the good slot
        for esp in esps:
            folder = esp / "os" / current.other_slot
            folder.mkdir(exist_ok=True)
            for file in list(folder.iterdir()):
                file.unlink()
            files.fsync(folder)  # otherwise old and new files could share clusters after a power failure
            for name, source in sources.items():
                shutil.copyfile(source, folder / name)
                files.fsync(folder / name)


def damaged_files(system: System, slot: str, digests: Mapping[str, str]) -> list[str]:
    """Return the names of a slot's files that differ from `digests`, which maps each name to a SHA-256 in hex."""
    with mounted(system) as esps:
        return [
            name
            for name, digest in digests.items()
            if any(_digest_on_disk(esp / "os" / slot / name) != digest for esp in esps)
        ]


def request_trial(system: System, current: RunningOs, seconds: int) -> None:
    """Let GRUB start the other slot once, with a watchdog that restarts the machine after this time."""
    limit = min(seconds, _LONGEST_TRIAL_S)
    with mounted(system) as esps:
        _set_variables(esps, {"good": current.slot, "try": current.other_slot, "limit": str(limit)})


def extend_trial(system: System) -> None:
    """Give a trial its whole time again. Outside of a trial, do nothing."""
    if watchdog := _active_watchdog(system):
        watchdog.write_bytes(b"1")


def commit(system: System) -> None:
    """Let GRUB start the running slot from now on, and end the trial."""
    with mounted(system) as esps:
        _set_variables(esps, {"good": _kernel_options(system)["slot"]})
    if watchdog := _active_watchdog(system):
        watchdog.write_bytes(b"V")  # "Magic Close" in Linux's Documentation/watchdog/watchdog-api.rst
    if has_trial_settings(system) and not is_on_trial(system) and (current := running(system)):
        trial_settings.undo(system, current.kernel_args)
        system.path(paths.TRIAL_ENDED).touch()


def has_trial_settings(system: System) -> bool:
    """Return whether this start was a trial, and commit() has not undone its settings."""
    return "trial" in _kernel_options(system) and not system.exists(paths.TRIAL_ENDED)


def update_loaders(system: System) -> bool:
    """Replace shim, GRUB and grub.cfg where they differ from those of the running image. Return whether any did.

    If Secure Boot may refuse a new loader, all old files stay: only together are they known to start this system.
    """
    template = system.path(os_image.ESP_TEMPLATE)
    sources = [path for path in template.rglob("*") if path.is_file()]
    # shim (BOOT*.EFI) comes last, because a new shim may refuse the old GRUB.
    sources.sort(key=lambda path: (path.name.startswith("BOOT"), path))
    with mounted(system) as esps:
        contents = {esp / path.relative_to(template): path.read_bytes() for esp in esps for path in sources}
        for destination, content in contents.items():
            _check_loader(system, destination, content)
        replaced = [_replace_if_different(destination, content) for destination, content in contents.items()]
    return any(replaced)


def copy_esp(system: System, source: Path, device: str) -> None:
    """Copy the only mounted ESP to an empty file system, and read each file back."""
    originals = [path for path in source.rglob("*") if path.is_file()]
    # The files by which firmware and ISO find a disk come last, so that neither starts half a copy.
    originals.sort(key=lambda path: path.name.startswith(("BOOT", "machine-")))
    with _mounted_at(system.path(device), system.path(_MOUNT_POINTS[1])) as esp:
        for original in originals:
            copy = esp / original.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            files.fsync(shutil.copyfile(original, copy))
            if _digest_on_disk(copy) != _digest_on_disk(original):
                raise UpdateError(f"cannot copy {copy.name} to {device}: the disk returns different data", "Replace it")


@contextmanager
def mounted(system: System) -> Iterator[list[Path]]:
    """Repair and mount the ESP of each working boot disk, and yield their folders. Other callers wait."""
    with system.path(f"{paths.ESP_MOUNT}.lock").open("w") as lock, ExitStack() as mounts:
        os.fchmod(lock.fileno(), 0o600)  # whoever can open the file can block updates
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (state := mirror.read(system)) and state.halves:
            devices = [mirror.partition(half.disk, 1) for half in state.halves]
        else:
            devices = [f"/dev/disk/by-partuuid/{_kernel_options(system)['esp']}"]
        places = zip(devices, _MOUNT_POINTS, strict=False)
        yield [mounts.enter_context(_mounted_at(system.path(device), system.path(name))) for device, name in places]


@contextmanager
def _mounted_at(device: Path, folder: Path) -> Iterator[Path]:
    folder.mkdir(exist_ok=True)
    if folder.is_mount():  # an earlier run was killed
        _run("umount", folder)
    _run("fsck.vfat", "-a", device, highest_code=1)  # 1: errors were corrected
    _run("mount", "-t", "vfat", "-o", "umask=077,noatime,nodev,noexec,nosuid", device, folder)
    try:
        for lost_clusters in list(folder.glob("FSCK*.REC")):
            lost_clusters.unlink()
        yield folder
    finally:
        _run("umount", folder)


def _run(*command: str | Path, highest_code: int = 0) -> None:
    result = run(list(map(str, command)), seconds=_COMMAND_S, errors=True)
    if result.code not in range(highest_code + 1):
        reason = result.error or " ".join(result.text.split())[-150:]
        raise UpdateError(f"cannot use the EFI system partition: {reason}", "Check that machine's disk: sudo dmesg")


def _kernel_options(system: System) -> dict[str, str]:
    return dict(re.findall(r"\bnodebake\.(\w+)=(\S+)", system.text("/proc/cmdline") or ""))


def _active_watchdog(system: System) -> Path | None:
    """Return the device of the trial's watchdog while it runs. Opening a stopped watchdog would start it."""
    if not has_trial_settings(system):
        return None
    for folder in system.glob("/sys/class/watchdog/*"):
        if system.text(f"{folder}/identity") == "Software Watchdog\n" and system.text(f"{folder}/state") == "active\n":
            return system.path(f"/dev/{Path(folder).name}")
    return None


def _set_variables(esps: Sequence[Path], variables: Mapping[str, str]) -> None:
    """Overwrite GRUB's variables in place. They are in one sector, which a disk writes completely or not at all."""
    for esp in esps:
        path = esp / os_image.ENVIRONMENT
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(os_image.environment_block(variables))
        files.fsync(path)


def _digest_on_disk(path: Path) -> str:
    """Return the SHA-256 (hex) of a file, without the kernel's cache. Return "" if the file cannot be read."""
    try:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        log.warning("cannot read %s: %s", path, error.strerror)
        return ""


def _check_loader(system: System, destination: Path, content: bytes) -> None:
    if destination.suffix.lower() != ".efi" or _digest_on_disk(destination) == hashlib.sha256(content).hexdigest():
        return
    installed = destination.read_bytes() if destination.exists() else b""
    if reason := secure_boot.refusal(system, content, is_shim=destination.name.startswith("BOOT"), installed=installed):
        raise UpdateError(
            f"the old shim and GRUB stay, because Secure Boot may refuse the new {destination.name}: {reason}"
        )


def _replace_if_different(destination: Path, content: bytes) -> bool:
    digest = hashlib.sha256(content).hexdigest()
    if _digest_on_disk(destination) == digest:
        return False
    log.info("replacing %s on the EFI system partition", destination.name)
    destination.parent.mkdir(parents=True, exist_ok=True)
    new_file = files.temporary(destination)
    new_file.write_bytes(content)
    files.fsync(new_file)
    if _digest_on_disk(new_file) != digest:
        raise UpdateError(f"cannot replace {destination.name}: the disk returns different data than was written")
    with ExitStack() as stack:
        if destination.exists():  # an open file keeps its clusters, to which the folder on the disk still points
            stack.enter_context(destination.open("rb"))
        new_file.replace(destination)
        files.fsync(destination)
        files.fsync(destination.parent)
    return True
