"""Start an ISO by its partition table, which matters only on a USB stick."""

import pytest

from nodebake.builder.formats.iso import BLOCK
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import FAILURES, alone

pytestmark = pytest.mark.vm
BOOT_SYSTEM = 17 * BLOCK + 7  # offset of the name of the boot system (ECMA-119, 8.2)


def test_boot_iso_starts_by_its_partition_and_finds_the_seed_in_a_second_drive(bake: Baker) -> None:
    bake.write("worker", "media: {type: thin}")
    bake.run("worker", "boot")
    folder = bake.project.root / "build/worker"
    stick = folder / "boot-amd64/boot.iso"
    with stick.open("r+b") as file:  # OVMF would start even a stick by El Torito
        file.seek(BOOT_SYSTEM)
        assert file.read(9) == b"EL TORITO"
        file.seek(BOOT_SYSTEM)
        file.write(bytes(BLOCK - 7))
    with alone(bake.project) as server:
        server.drive = "usb-stick"
        server.eject("cidata")
        server.insert(stick)
        server.insert(folder / "seeds/worker-1.iso")
        server.power_on()
        server.expect("step 5 of 5", failures=(*FAILURES, "Nodebake: cannot"))
