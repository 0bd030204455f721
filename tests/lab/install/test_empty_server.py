"""Install one emulated server beside a control plane in a container."""

import pytest

from tests.lab.harness.container import Container
from tests.lab.harness.scenario import Baker, run_steps, switched_on
from tests.lab.harness.server import Server
from tests.lab.install import server_steps as steps

pytestmark = [pytest.mark.vm, pytest.mark.timeout(2400)]


def test_an_empty_server_becomes_a_worker_that_mounts_an_nfs_volume(bake: Baker) -> None:
    with switched_on(bake, steps.CLUSTER, Server, {steps.CONTROL_PLANE: Container}) as lab:
        run_steps(lab, steps.install_from_empty_disks, steps.mount_an_nfs_volume, steps.check_the_servers)
