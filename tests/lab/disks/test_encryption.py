"""Install encrypted disks from an ISO with a passphrase. Replace the boot disk, the TPM, and etcd's disk."""

import mmap
import os
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from nodebake.protocol import paths
from tests.lab.etcd.etcd_machine import REFUSALS, etcdctl
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import Server, alone
from tests.lab.install.installer_media import check_quotas
from tests.support.manual.runbook import steps

pytestmark = [pytest.mark.vm, pytest.mark.needs("swtpm_setup")]

DATA_DISK = "/dev/disk/by-id/virtio-data"
VALUE = "a-value-that-only-etcd-has"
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


def type_a_wrong_passphrase(machine: Server) -> None:
    disk = machine.disks[0]
    untouched = disk.last_write()
    machine.power_on()
    machine.expect("Passphrase", failures=REFUSALS)
    machine.press("x", "ret")  # the keyboard, and then the serial port
    machine.expect("wrong passphrase", 300, REFUSALS)
    assert disk.last_write() == untouched


def install(machine: Server, passphrase: str) -> None:
    machine.expect("Passphrase", failures=REFUSALS)
    machine.send(f"{passphrase}\r")
    machine.expect("step 5 of 5", failures=REFUSALS)
    machine.expect("is up and healthy", failures=REFUSALS)
    finished = 'cd /var/lib/nodebake && test -e installed -a -z "$(ls seed)"'
    machine.wait(lambda: machine.run(finished), 200, "first boot has finished, and has removed the seed")
    check_quotas(machine, "/")
    check_quotas(machine, paths.ETCD_DATA)


def replace_the_data_disk(machine: Server) -> None:
    """A disk that does not open is kept. With an empty disk, the only member waits for a recovery."""
    command = steps("replace-a-data-disk")[-1].commands
    command = command.replace("MOUNT_POINT", paths.ETCD_DATA).replace("DEVICE", DATA_DISK)
    machine.run("systemctl stop 'nodebake-unlock@*'")
    machine.wait(lambda: machine.run("! ls /dev/mapper/nb-*"), 60, "the disk is closed")  # the unit defers that
    machine.run(f"cryptsetup erase -q {DATA_DISK} && sync")
    untouched = machine.disks[1].last_write()
    assert "neither the TPM nor" in machine.run(command, check=False).stderr
    assert "is not mounted" in machine.run("nodebake recover empty --yes", check=False).stderr
    assert machine.disks[1].last_write() == untouched

    machine.run(f"blkdiscard --force --zeroout {DATA_DISK} && udevadm trigger --settle {DATA_DISK}")
    assert "nodebake disk format /var/lib/etcd" in machine.run("nodebake health", check=False).stdout
    machine.run(command, timeout=200)
    machine.run(f"cryptsetup isLuks {DATA_DISK} && mountpoint {paths.ETCD_DATA}")
    waits = "systemctl show --property=StatusText etcd | grep 'nodebake recover'"
    machine.wait(lambda: machine.run(waits), 60, "etcd does not bootstrap a new cluster")


def test_only_the_tpm_and_the_recovery_key_open_the_disk(bake: Baker, tmp_path: Path) -> None:
    disks = f"operatingSystem: {{disks: [{{device: {DATA_DISK}, filesystem: xfs, mountPoint: /var/lib/etcd}}]}}"
    bake.write("encrypted", disks, 'operatingSystem: {kernelArgs: ["console=ttyS1,115200"]}')
    with alone(bake.project, "encrypted", "etcd-1") as machine:
        bake.project.share_choices("encrypted")
        seed = bake.project.root / "build/encrypted/seeds/etcd-1.iso"
        assert b"node.tar" not in subprocess.check_output(["bsdtar", "-tf", seed]).split()
        assert "intact" in bake.run("encrypted", "verify", str(seed))
        machine.disks = [machine.new_disk(size=9 << 30), machine.new_disk(size=1 << 30, serial="data")]
        machine.tpm = machine.new_tpm()
        passphrase = bake.run("encrypted", "reveal", "etcd-1").split()[-1]
        type_a_wrong_passphrase(machine)
        install(machine, passphrase)
        etcdctl(machine, f"put kept {VALUE}")
        machine.crash()

        machine.disks[0].path.write_bytes(b"")  # frees the space
        machine.disks[0] = machine.new_disk(size=9 << 30)
        machine.forget_host_key()
        machine.power_on()
        install(machine, passphrase)
        assert VALUE in etcdctl(machine, "get kept")
        assert machine.run(f"stat -c %a {Path(paths.RECOVERY_KEY).parent}").stdout == "700\n"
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
        for disk in machine.disks:
            assert texts_in(disk.path, [*secrets, VALUE, key, passphrase, public]) == {public}
        machine.send(f"{key}\r")
        machine.wait(lambda: machine.run("true"), 300, "the machine has started")
        assert VALUE in etcdctl(machine, "get kept")
        assert "checking the file system" in machine.run("journalctl -b -u 'systemd-fsck@*'").stdout
        machine.run(f"cryptsetup open --test-passphrase --token-only {DATA_DISK}")
        log.write_text(machine.run(f"cryptsetup token export --token-id=31 {DATA_DISK}").stdout)
        assert bake.run("encrypted", "reveal", str(log)).split()[-1] == key

        commands = steps("unlock-an-encrypted-disk")[-1].commands.replace("sudo ", "")
        machine.run(f"set -e; read -r PASSWORD; export PASSWORD\n{commands}", stdin=f"{key}\n")
        machine.run(f"cryptsetup open --test-passphrase --token-only {PARTITION}")
        assert passphrase not in machine.console and key not in machine.console
        replace_the_data_disk(machine)
