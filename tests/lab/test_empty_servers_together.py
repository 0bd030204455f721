"""Install a whole cluster on emulated servers with Secure Boot, and update its operating system."""

from __future__ import annotations

import pytest

from recipes.lab.lab import Lab
from tests.lab import server_steps as steps
from tests.lab.scenario import Baker, run_steps, switched_on
from tests.lab.server import Server

pytestmark = pytest.mark.vm


class ControlPlane(Server):
    """A server that is fast enough for the API server, which exits if its start takes too long."""

    processors = 2


def test_two_empty_servers_form_a_cluster_and_get_a_new_operating_system(bake: Baker) -> None:
    def update(lab: Lab) -> None:
        steps.update_the_operating_system(lab, bake.project)

    with switched_on(bake, steps.CLUSTER, Server, {steps.CONTROL_PLANE: ControlPlane}) as lab:
        run_steps(lab, steps.install_from_empty_disks, steps.mount_an_nfs_volume, update, steps.check_the_servers)
