"""Install a worker from its ISO, and fill a claim on its boot disk."""

import pytest

from tests.lab.disks import full_claim
from tests.lab.harness import checks
from tests.lab.harness.container import Container
from tests.lab.harness.scenario import BOOT, Baker, switched_on
from tests.lab.harness.server import Server, server
from tests.lab.install.installer_media import check_quotas, power_cycle
from tests.lab.install.server_steps import CLUSTER, CONTROL_PLANE, WORKER, install_from_empty_disks

pytestmark = pytest.mark.vm

DATA_DISK = "{disks: [{device: /dev/disk/by-id/virtio-data, filesystem: xfs, mountPoint: /srv/data}]}"


def test_a_claim_fills_up_while_its_neighbour_writes(bake: Baker) -> None:
    file = bake.write(CLUSTER, "addons: {localStorage: /srv/volumes}")
    file.write_text(file.read_text().replace("role: worker,", f"role: worker, operatingSystem: {DATA_DISK},"))
    bake.run(CLUSTER)
    with switched_on(bake, CLUSTER, Server, {CONTROL_PLANE: Container}) as lab:
        worker = server(lab, WORKER)
        worker.secure_boot = False
        worker.disks.append(worker.new_disk(size=1 << 30, serial="data"))
        install_from_empty_disks(lab)
        checks.wait_machine_installed(worker, BOOT)
        full_claim.fill_and_enlarge(lab, WORKER)

        worker.run("echo kept >/srv/data/file && sync /srv/data/file")
        power_cycle(worker)
        worker.expect("checking the file system")
        worker.wait(lambda: worker.run("systemctl is-active kubelet"), BOOT, "the worker is back")
        assert worker.read("/srv/data/file") == "kept\n"
        assert "checking the file system" in worker.run("journalctl -b -u 'systemd-fsck@*'").stdout
        check_quotas(worker, "/")
        check_quotas(worker, "/srv/data")
