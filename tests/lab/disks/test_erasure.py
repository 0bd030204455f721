"""Retire a server with an encrypted boot mirror, an encrypted data disk, and a disk that is not Nodebake's."""

from contextlib import suppress

import pytest

from nodebake.builder.lab.host import LabError
from nodebake.protocol import paths
from tests.lab.etcd.etcd_machine import REFUSALS
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import FAILURES, alone


@pytest.mark.vm
@pytest.mark.needs("swtpm_setup")
@pytest.mark.timeout(3600)
def test_only_zeros_remain_on_the_machines_own_disks(bake: Baker) -> None:
    bake.write(
        "encrypted",
        "media: {isoPassphrase: false}",
        "operatingSystem: {installDisk: {mirror: true}}",
        "operatingSystem: {disks: [{device: /dev/disk/by-id/virtio-data, mountPoint: /var/lib/etcd}]}",
    )
    with alone(bake.project, "encrypted", "etcd-1") as machine:
        machine.tpm = machine.new_tpm()
        own_disks = [machine.new_disk(size=9 << 30, serial=name) for name in ("first", "second")]
        own_disks.append(machine.new_disk(size=1 << 30, serial="data"))
        foreign_disk = machine.new_disk(size=1 << 30, serial="foreign")
        untouched = foreign_disk.last_write()
        machine.disks = [*own_disks, foreign_disk]
        machine.power_on()
        machine.expect("step 5 of 5", 1500, REFUSALS)
        machine.expect("is up and healthy", 1500, REFUSALS)
        machine.wait(lambda: machine.run(f"test -e {paths.INSTALLED}"), 200, "first boot has finished")

        assert "etcd still needs" in machine.run("echo etcd-1 | nodebake retire", check=False).stderr
        plan = machine.run("echo no | nodebake retire --ignore-etcd", check=False)
        assert plan.stdout.count("with its encryption keys") == 3, plan
        assert plan.stdout.count("mounted at /)") == 2 and "mounted at /var/lib/etcd)" in plan.stdout, plan
        with suppress(LabError):  # the shutdown may end SSH
            print(machine.run("echo etcd-1 | nodebake retire --ignore-etcd", check=False))
        machine.expect("Nodebake: erasing the disks", 600)
        machine.expect("Nodebake: reading the disks back", 1500, (*FAILURES, "DATA REMAINS"))
        machine.expect("Nodebake: retired", 1500, (*FAILURES, "DATA REMAINS"))
        machine.crash()

        assert foreign_disk.last_write() == untouched
        zeros = bytes(1 << 20)
        for disk in own_disks:
            with disk.path.open("rb") as file:
                while chunk := file.read(len(zeros)):
                    is_erased = chunk == zeros
                    assert is_erased, f"{disk.serial} has data before byte {file.tell()}"
