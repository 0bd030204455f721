"""Install an encrypted disk from an ISO with a passphrase, and unlock the disk with and without its TPM."""

from __future__ import annotations

import mmap
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from nodebake.builder.formats import iso
from tests.lab.scenario import Baker
from tests.lab.server import FAILURES, Server, alone
from tests.support.runbook import steps

pytestmark = [pytest.mark.vm, pytest.mark.needs("swtpm_setup")]

REFUSALS = (*FAILURES, "Nodebake: cannot", "first-boot: cannot")
PARTITION = "/dev/disk/by-partlabel/nodebake-root"
SECRET_FILES = ("/etc/etcd/pki/peer.key", "/etc/etcd/pki/backup.key", "/etc/nodebake/update.key")


def texts_in(image: Path, texts: Sequence[str]) -> set[str]:
    """Return the texts that a sparse file contains."""
    present: set[str] = set()
    with image.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content, suppress(OSError):
        end = 0
        while True:  # SEEK_DATA fails after the last data
            start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            present.update(text for text in texts if content.find(text.encode(), start, end) >= 0)
    return present


def install(machine: Server, passphrase: str) -> None:
    [disk] = machine.disks
    untouched = disk.last_write()
    machine.tpm = machine.new_tpm()
    machine.power_on()
    machine.expect("Passphrase", failures=REFUSALS)
    machine.press("x", "ret")  # the keyboard, and then the serial port
    machine.expect("wrong passphrase", 120, REFUSALS)
    machine.expect("Passphrase")
    assert disk.last_write() == untouched
    machine.send(f"{passphrase}\r")
    machine.expect("step 5 of 5", failures=REFUSALS)
    machine.expect("first-boot: copying", 900, REFUSALS)
    finished = 'cd /var/lib/nodebake && test -e installed -a -z "$(ls seed)"'
    machine.wait(lambda: machine.run(finished), 200, "first boot has finished, and has removed the seed")


def test_only_the_tpm_and_the_recovery_key_open_the_disk(bake: Baker, tmp_path: Path) -> None:
    bake.write("encrypted", 'operatingSystem: {kernelArgs: ["console=ttyS1,115200"]}')
    with alone(bake.project, "encrypted", "etcd-1") as machine:
        bake.project.share_choices("encrypted")
        seed = bake.project.root / "build/encrypted/seeds/etcd-1.iso"
        assert "node.tar" not in iso.read(seed).files
        assert "intact" in bake.run("encrypted", "verify", str(seed))
        machine.disks = [machine.new_disk(size=9 << 30)]
        passphrase = bake.run("encrypted", "reveal", "etcd-1").split()[-1]
        install(machine, passphrase)
        assert "argon" not in machine.run(f"cryptsetup luksDump {PARTITION}").stdout
        secrets = [max(machine.read(path).splitlines(), key=len) for path in SECRET_FILES]
        machine.run("sync")
        machine.crash()

        machine.tpm = machine.new_tpm()
        machine.power_on()
        log = tmp_path / "console.log"
        log.write_text(machine.expect("Please enter"))
        assert "cannot unlock the disk" in log.read_text()
        key = bake.run("encrypted", "reveal", str(log)).split()[-1]
        public = "BEGIN AGE ENCRYPTED FILE"
        assert texts_in(machine.disks[0].path, [*secrets, key, passphrase, public]) == {public}
        machine.send(f"{key}\r")
        machine.wait(lambda: machine.run("true"), 200, "the machine has started")

        commands = steps("unlock-an-encrypted-disk")[-1].commands.replace("sudo ", "")
        machine.run(f"set -e; read -r PASSWORD; export PASSWORD\n{commands}", stdin=f"{key}\n")
        machine.run(f"cryptsetup open --test-passphrase --token-only {PARTITION}")
        assert passphrase not in machine.console and key not in machine.console
