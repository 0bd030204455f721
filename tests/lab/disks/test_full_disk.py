"""Fill the boot disk of an etcd machine as root, with all capabilities."""

import pytest

from tests.lab.etcd.etcd_machine import REFUSALS, etcdctl
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import alone
from tests.support.manual import runbook

pytestmark = pytest.mark.vm

FILL = """
mkdir -p /srv/fill && cd /srv/fill
for size in 1G 32M 1M 4K; do while fallocate -l $size "$(mktemp -p .)"; do :; done; sync; done
test "$(stat -f -c %a /)" -le 256 && ! head -c 1M /dev/zero >last
"""
HAS_NO_HOLES = 'test $(($(stat -c "%b * %B - %s" /var/lib/etcd.img))) -ge 0'
PROCESS = "systemctl show --property=MainPID etcd"


@pytest.mark.parametrize("filesystem", ["xfs", "ext4"])
def test_etcd_writes_and_restarts_on_a_full_disk(bake: Baker, filesystem: str) -> None:
    bake.write("encrypted", "operatingSystem: {diskEncryption: false}", "media: {isoPassphrase: false}")
    with alone(bake.project, "encrypted", "etcd-1") as machine:
        machine.secure_boot = False
        if filesystem == "ext4":
            bake.run("encrypted", "disk:etcd-1")
            machine.disks[0].write_image(bake.project.root / "build/encrypted/disks/etcd-1.raw.gz")
            machine.eject("cidata")
        machine.power_on()
        machine.expect("reserving 7.", failures=REFUSALS)  # a quarter of the grown file system
        machine.expect("is up and healthy", failures=REFUSALS)
        assert machine.run("findmnt --noheadings --output FSTYPE /").stdout == f"{filesystem}\n"
        machine.run(f"fstrim --all; {HAS_NO_HOLES}")
        # For one call of fallocate, XFS needs free space for the whole range, even if the file has most of it.
        machine.run("fallocate -l $(($(stat -f -c '%a * %S' /) - (4 << 30))) /srv/large")
        enlarge = runbook.section("free-up-disk-space").rpartition("```sh\n")[2].partition("```")[0]
        machine.run(f"set -e\n{enlarge.replace('SIZE', '10')}{HAS_NO_HOLES}")
        assert int(machine.run("df --output=size -B1 /var/lib/etcd | tail -1").stdout) > 9 << 30

        process = machine.run(PROCESS).stdout
        machine.wait(lambda: machine.run(FILL), 120, "the disk is full")  # journald may free some space
        etcdctl(machine, "put large </usr/bin/tar")
        etcdctl(machine, "defrag")  # writes a new database
        assert machine.run(PROCESS).stdout == process

        machine.run("systemctl stop etcd nodebake-heal")
        machine.wait(lambda: machine.run(FILL), 120, "the disk is full")
        machine.run("systemctl start etcd nodebake-heal")
        etcdctl(machine, "put restart survived")

        machine.crash()
        machine.power_on()
        assert "survived" in etcdctl(machine, "get restart")
        etcdctl(machine, "put large </usr/bin/tar")
        machine.run("rm /srv/large && touch /etc/writable")
        machine.run(f"fstrim --all; {HAS_NO_HOLES}")
