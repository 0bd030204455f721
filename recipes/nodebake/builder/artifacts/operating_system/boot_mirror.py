#!/usr/bin/python3 -IB
"""Start the RAID 1 of the two boot disks (`assemble`, in the initrd), or follow its state (`watch`).

A half that has dropped out looks intact, and md would start it alone with old data. Only the other half knows better.
So an EFI variable lists the halves that are up to date, by the UUIDs of their partitions.
"""

import json
import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

ARRAY = "/dev/md/nodebake"
VARIABLE = Path("/sys/firmware/efi/efivars/NodebakeMirror-5d0c7b0e-6a54-4b8e-9d3f-2f6c1e8a47b1")
PERSISTENT = b"\x07\0\0\0"  # attributes of the variable: non-volatile, accessible before and after the start
RESTARTED = "restarted"  # in the variable: the last start has asked the firmware for another disk
LATE_DISK_SECONDS = 30


class Half(NamedTuple):
    """A partition of the mirror, as its own superblock describes it.

    Attributes:
        esp: The UUID of the ESP on the same disk.
        events: Grows with each change of the array's state.
        is_complete: False until a rebuild onto this half has finished.
        was_alone: The array had no other half when this half was last written.
    """

    device: str
    uuid: str
    disk: str
    esp: str
    description: str
    events: int
    is_complete: bool
    was_alone: bool


class Consoles:
    """The screen and the serial ports. A stopped serial port blocks nothing."""

    def __init__(self) -> None:
        self._message = ""
        self._files = []
        for name in Path("/sys/class/tty/console/active").read_text().split():
            with suppress(OSError):
                self._files.append(os.open(f"/dev/{name}", os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK))

    def say(self, message: str) -> None:
        """Show and log a message, unless it is the same as the last message."""
        if message != self._message:
            print(message, flush=True)
            for file in self._files:
                with suppress(OSError):
                    os.write(file, f"\nNodebake: {message}\n".encode())
        self._message = message

    def typed_line(self) -> str:
        """Return a line that somebody has typed, or "". Such a line also lets say() repeat its message."""
        for file in self._files:
            with suppress(OSError):
                if line := os.read(file, 4096):
                    self._message = ""
                    return line.decode(errors="replace").strip()
        return ""


def run(*command: str | Path) -> str:
    """Return a program's output, or "" if the program fails. Its errors go to the journal."""
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, errors="replace")
    return "" if result.returncode else result.stdout


def find_halves(array_uuid: str) -> list[Half]:
    """Return the halves whose superblocks are readable."""
    listing = run("lsblk", "--json", "--tree", "--output=PATH,UUID,PARTN,PARTUUID,SERIAL")
    halves = []
    for disk in json.loads(listing or "{}").get("blockdevices", []):
        partitions = {child["partn"]: child for child in disk.get("children", [])}
        if set(partitions) != {1, 2} or partitions[2]["uuid"] != array_uuid:
            continue
        if fields := dict(re.findall(r"(?m)^ *(.+?) : (.*)", run("mdadm", "--examine", partitions[2]["path"]))):
            half = Half(
                device=partitions[2]["path"],
                uuid=partitions[2]["partuuid"],
                disk=disk["path"],
                esp=partitions[1]["partuuid"],
                description=f"{disk['path']}, serial {disk['serial'] or 'none'}, written {fields['Update Time']} UTC",
                events=int(fields["Events"]),
                is_complete=fields["Device Role"].startswith("Active") and "Recovery Offset" not in fields,
                was_alone="." in fields["Array State"].split()[0],
            )
            if "correct" in fields["Checksum"]:
                halves.append(half)
    return halves


def choose(halves: Sequence[Half], record: Sequence[str]) -> tuple[list[Half], str]:
    """Return the halves to start, with a complete half first. Or return no half, and the reason."""
    complete = [half for half in halves if half.is_complete]
    if not complete:
        return [], "no boot disk has a complete copy of the data"
    newest = max(complete, key=lambda half: (half.was_alone and half.uuid in record, half.events))
    others = [half for half in halves if half != newest]
    rivals = [half for half in others if half.is_complete and half.was_alone]
    if rivals and [half for half in (newest, *rivals) if half.uuid in record] != [newest]:
        return [], "each boot disk has run without the other, so their data differs"
    # Like md, allow one event: a power cut can separate the writes of the two superblocks.
    partners = [half for half in others if abs(half.events - newest.events) <= 1 and not half.was_alone]
    if partners and not newest.was_alone:
        return [newest, *partners], ""
    if record and newest.uuid not in record:
        return [], f"{newest.disk} is out of date: this machine has run without that disk"
    return [newest], ""


def wait_for_halves(array_uuid: str, record: Sequence[str], consoles: Consoles) -> list[Half]:
    """Return the halves to start, as soon as choose() or the operator has named them."""
    run("udevadm", "settle")  # only then does the time for a late disk begin
    deadline = time.monotonic() + LATE_DISK_SECONDS
    while True:
        is_late = time.monotonic() > deadline
        run("udevadm", "settle", "--timeout=20")  # lsblk knows only the disks that udev has finished with
        halves = find_halves(array_uuid)
        chosen, reason = choose(halves, record)
        if chosen and (len(halves) > 1 or is_late):
            return chosen
        if is_late:
            answers = {f"start {half.disk}": half for half in halves if half.is_complete}
            lines = [f"cannot start this machine: {reason}", *(f"  {half.description}" for half in halves)]
            lines.append("  -> Attach the disk with the newest data, or reinstall this machine from its ISO.")
            lines += [f"     To LOSE all data that is not on this disk, type: {answer}" for answer in answers]
            consoles.say("\n".join(lines))
            if confirmed := answers.get(consoles.typed_line()):
                return [confirmed]
        time.sleep(1)


def read_record() -> list[str]:
    try:
        return VARIABLE.read_bytes()[len(PERSISTENT) :].decode(errors="replace").split()
    except OSError:
        return []


def write_record(words: Sequence[str]) -> bool:
    """Write the variable, and return whether it has changed. The firmware's flash memory wears out."""
    if set(words) == set(read_record()):
        return False
    if VARIABLE.exists():
        run("chattr", "-i", VARIABLE)  # Linux makes unknown variables immutable
    try:
        VARIABLE.write_bytes(PERSISTENT + " ".join(words).encode())
    except OSError as error:
        print(f"cannot record in the firmware which boot disks are up to date: {error.strerror}", flush=True)
        if set(read_record()) - {*words, RESTARTED}:  # the old record would vouch for a half that has dropped out
            with suppress(OSError):
                VARIABLE.unlink()
        return False
    return True


def boot_entries() -> dict[str, str]:
    """Return the number of each of Nodebake's boot entries, by the UUID of its ESP."""
    entries = re.findall(r"(?m)^Boot(\w{4})\* Nodebake\t.*HD\(1,GPT,([-\w]+),", run("efibootmgr"))
    return {esp: number for number, esp in entries}


def add_boot_entry(half: Half) -> None:
    if half.esp not in boot_entries():
        loader = next(Path("/usr/lib/nodebake/esp").glob("EFI/BOOT/BOOT*.EFI")).name
        run("efibootmgr", "--create", "--label=Nodebake", f"--disk={half.disk}", f"--loader=\\EFI\\BOOT\\{loader}")


def assemble(array_uuid: str, started_esp: str) -> None:
    """Start the array, or restart the machine from a disk that is up to date."""
    consoles = Consoles()
    record = read_record()
    halves = wait_for_halves(array_uuid, record, consoles)
    first = halves[0]
    current = [half.uuid for half in halves if half.is_complete]
    if started_esp not in [half.esp for half in halves]:  # that ESP gets no updates, so this system may be old
        add_boot_entry(first)
        number = boot_entries().get(first.esp)
        if number and write_record([*current, RESTARTED]) and run("efibootmgr", "--bootnext", number):
            consoles.say(f"the firmware booted from a disk that has left the mirror. Restarting from {first.disk}")
            run("systemctl", "reboot", "--force")
        else:
            consoles.say(
                "cannot start this machine: the firmware boots from a disk that has left the mirror\n"
                f"  -> Remove that disk, or choose this disk in the firmware's boot menu: {first.description}"
            )
        return
    if len(halves) == 1:
        doubt = "" if record else ". The firmware has no record of whether this disk is up to date"
        consoles.say(f"warning: starting with only one boot disk: {first.description}{doubt}")
    write_record(current)
    if subprocess.run(["mdadm", "--assemble", "--run", ARRAY, *(half.device for half in halves)]).returncode:
        consoles.say("cannot start this machine: mdadm has failed\n  -> Remove the faulty boot disk, and restart")


def watch(array_uuid: str) -> None:
    """Keep the variable and the boot entries in step with the array."""
    with Path("/proc/mdstat").open() as mdstat:
        while True:
            mdstat.seek(0)
            mdstat.read()
            # Read no disk before the variable is written: a dying disk can block for minutes.
            states = Path("/sys/block", Path(ARRAY).resolve().name).glob("md/dev-*/state")
            names = [state.parent.name.removeprefix("dev-") for state in states if "in_sync" in state.read_text()]
            current = [link.name for link in Path("/dev/disk/by-partuuid").iterdir() if link.resolve().name in names]
            if current and write_record(current) and len(current) > 1:
                replace_boot_entries([half for half in find_halves(array_uuid) if half.uuid in current])
            select.select([], [], [mdstat], 10)  # md(4): the file signals each event of an array


def replace_boot_entries(halves: Sequence[Half]) -> None:
    for half in halves:
        add_boot_entry(half)
    for esp, number in boot_entries().items():
        if len(halves) > 1 and esp not in [half.esp for half in halves]:
            run("efibootmgr", "--delete-bootnum", "--bootnum", number)


if __name__ == "__main__":
    options = dict(re.findall(r"\bnodebake\.(\w+)=(\S+)", Path("/proc/cmdline").read_text()))
    if sys.argv[1] == "assemble":
        assemble(options["mirror"], options["esp"])
    else:
        watch(options["mirror"])
