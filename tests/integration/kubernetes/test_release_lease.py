"""A restarted controller-manager leads without waiting for its predecessor's Lease."""

import socket
from pathlib import Path

import pytest

from nodebake.agent.helpers import release_lease
from nodebake.agent.kube.client import get_object
from tests.support import samples
from tests.support.kubernetes.plane import begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = [pytest.mark.built, pytest.mark.needs("root")]

OPTIONS = ("--controllers=ttl", "--leader-elect-lease-duration=1h")


def test_only_the_host_of_the_leader_frees_its_lease(binaries: Path, tmp_path: Path) -> None:
    with begun(tmp_path, binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")

        def holder() -> str:
            return get_object(stand.admin, release_lease.LEASE).get("spec", {}).get("holderIdentity", "")

        release_lease.release(stand.admin, socket.gethostname())  # no Lease exists yet
        with stand.machine.running("kube-controller-manager.service", *OPTIONS):
            eventually(holder, "the first process leads", 300)
        first = holder()
        release_lease.release(stand.admin, "another-host")
        assert holder() == first

        release_lease.release(stand.admin, socket.gethostname())
        with stand.machine.running("kube-controller-manager.service", *OPTIONS):
            eventually(lambda: holder() not in ("", first), "the second process leads", 300)
