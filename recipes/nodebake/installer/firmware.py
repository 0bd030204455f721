"""Change the firmware's boot entries (UEFI 2.10, chapter 3, "Boot Manager")."""

from __future__ import annotations

import re
import struct
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from nodebake.installer.disks import Esp
from nodebake.installer.programs import run
from nodebake.protocol import os_image, paths
from nodebake.protocol.errors import AgentError

_LABEL = "Nodebake"
# If the entry in BootNext fails, the firmware starts the ISO again. This variable counts such restarts.
_ATTEMPTS = Path(paths.START_ATTEMPTS)
_RECORD = struct.Struct("<IqB")  # attributes, time of the last attempt, number of attempts
_PERSISTENT = 7  # attributes: non-volatile, accessible before and after the start of a system
_MOST_ATTEMPTS = 3
_PAUSE = 1800  # seconds without an attempt, after which the count begins again


class Entry(NamedTuple):
    """A boot entry. Its number has four hexadecimal digits."""

    number: str
    is_active: bool
    label: str
    device_path: str


def parse_entries(listing: str) -> list[Entry]:
    """Parse the output of efibootmgr 18. The entries of the boot order come first, in that order."""
    order = "".join(re.findall(r"^BootOrder: (.*)", listing, re.MULTILINE)).split(",")
    rows = re.findall(r"^Boot([0-9A-F]{4})([* ]) ([^\t\n]*)\t?(.*)", listing, re.MULTILINE)
    entries = [Entry(number, flag == "*", label, path) for number, flag, label, path in rows]
    return sorted(entries, key=lambda entry: order.index(entry.number) if entry.number in order else len(order))


def entry_for(entries: Sequence[Entry], esps: Sequence[Esp]) -> Entry | None:
    """Return the first active entry that starts a loader on one of these partitions."""
    # With an MBR, a partition's UUID is the disk's signature and the partition's number.
    nodes = [f"HD({esp.number},GPT,{esp.uuid}," for esp in esps]
    nodes += [f"HD({esp.number},MBR,0x{esp.uuid[:8].lstrip('0') or 0}," for esp in esps]
    matching = (entry for entry in entries if any(node in entry.device_path for node in nodes))
    return next((entry for entry in matching if entry.is_active), None)


def put_first(esps: Sequence[Esp]) -> None:
    """Put a new installation first in the boot order, in place of earlier installations."""
    with suppress(OSError):  # only an earlier mirror has left this variable
        run("chattr", "-i", paths.MIRROR_RECORD)
        Path(paths.MIRROR_RECORD).unlink()
    for entry in _entries():
        if entry.label == _LABEL:
            run("efibootmgr", "--delete-bootnum", "--bootnum", entry.number)
    for esp in reversed(esps):
        _create("--create", esp, _LABEL)


def start_next(esps: Sequence[Esp]) -> str:
    """Make the next start use one of these partitions, and return the entry's label. The boot order stays as it is.

    GRUB's `exit` cannot do this: it reports success, after which firmware may open its menu.

    Raises:
        AgentError: Several attempts in a row have ended in the installer again.
        OSError: The firmware refuses the change.
    """
    _count_attempt()
    if entry_for(_entries(), esps) is None:
        _create("--create-only", esps[0], "Installed system")
    entry = entry_for(_entries(), esps)
    if entry is None:
        raise OSError("the firmware has no boot entry for it")
    run("efibootmgr", "--bootnext", entry.number)
    return entry.label


def _count_attempt() -> None:
    now = int(time.time())
    attempts = 0
    with suppress(FileNotFoundError, struct.error):
        _, last_time, last_count = _RECORD.unpack(_ATTEMPTS.read_bytes())
        attempts = last_count if abs(now - last_time) < _PAUSE else 0
    if attempts >= _MOST_ATTEMPTS:
        raise AgentError(
            f"cannot start the installed system: the ISO was back after {attempts} attempts",
            f"remove the ISO, and restart. Otherwise the next attempt is within {_PAUSE // 60} minutes",
        )
    with suppress(OSError):  # Linux makes unknown variables immutable. A new variable has no file yet
        run("chattr", "-i", _ATTEMPTS)
    _ATTEMPTS.write_bytes(_RECORD.pack(_PERSISTENT, now, attempts + 1))


def _entries() -> list[Entry]:
    return parse_entries(run("efibootmgr"))


def _create(action: str, esp: Esp, label: str) -> None:
    """Create an entry for the default loader of this architecture."""
    loader = next(Path(os_image.ESP_TEMPLATE).glob("EFI/BOOT/BOOT*.EFI")).name
    place = ("--disk", esp.disk, "--part", str(esp.number), "--loader", f"\\EFI\\BOOT\\{loader}")
    run("efibootmgr", action, "--label", label, *place)
