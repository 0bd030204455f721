"""Install a whole cluster on emulated servers with Secure Boot, and update its operating system."""

import pytest

from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import Baker, run_steps, switched_on
from tests.lab.harness.server import Server
from tests.lab.harness.virtual import SlowClock
from tests.lab.install import server_steps as steps

pytestmark = pytest.mark.vm


class SlowServer(SlowClock, Server):
    processors = 2  # the two servers are seldom busy at the same time


def test_two_empty_servers_form_a_cluster_and_get_a_new_operating_system(bake: Baker) -> None:
    def update(lab: Lab) -> None:
        steps.update_the_operating_system(lab, bake.project)

    with switched_on(bake, steps.CLUSTER, SlowServer) as lab:
        run_steps(lab, steps.install_from_empty_disks, steps.mount_an_nfs_volume, update, steps.check_the_servers)
