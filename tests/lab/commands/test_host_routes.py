"""Tests of the host's routes to the machines. A network namespace with a default gateway replaces the host's network.

No machine is booted.
"""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodebake.builder.lab import host
from nodebake.builder.lab.host import wait
from tests.conftest import ROOT
from tests.lab.harness.outside import CONNECT, Host

# A lab whose first machine is a web server.
LAB = """
import sys
from pathlib import Path
from nodebake.builder.lab import host_routes
from tests.lab.harness.lab import Lab
from tests.support.samples import two_machines

host_routes.check(two_machines())
with Lab(Path(sys.argv[1]), two_machines()) as lab:
    host_routes.connect(lab.cluster, lab.namespaces)
    machine = lab.switch.create_cards(lab.cluster.nodes[0])
    lab_address = next(iter(lab.switch.addresses.values()))
    commands = f"address add 192.168.10.11/24 dev nic0\\nlink set nic0 up\\nroute add 169.254.78.1 via {lab_address}\\n"
    lab.namespaces.run(["ip", "-n", machine, "-batch", "-"], stdin=commands)
    server = lab.namespaces.start(["nsenter", f"--net=/run/netns/{machine}", sys.executable, "-m", "http.server", "80"])
    print(lab.namespaces.pid, machine, flush=True)
    sys.stdin.read()
"""


def boot(outside: Host, build: Path) -> subprocess.Popen[str]:
    return subprocess.Popen(
        outside.command(sys.executable, "-c", LAB, str(build)),
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.fixture
def outside() -> Iterator[Host]:
    host = Host()
    yield host
    host.close()


def test_packets_for_the_lab_do_not_leave_the_host(outside: Host, tmp_path: Path) -> None:
    targets = ("192.168.10.21", "10.96.0.10", "10.244.1.1")  # a machine that is off, a Service, a pod
    before = outside.sent
    outside.connect(targets[0])
    assert outside.sent > before, "this is what a host without a lab does"

    lab = boot(outside, tmp_path)
    assert lab.stdout is not None and lab.stdout.readline(), lab.communicate()
    wait(lambda: outside.connect("192.168.10.11") == "connected\n", 20, "the machine answers the host")
    before = outside.sent
    for target in targets:
        assert "Error" in outside.connect(target), target
    assert outside.sent == before

    lab.kill()  # as the kernel does when memory is short
    lab.communicate()
    wait(lambda: "nb-lab" not in outside.run("ip", "route"), 20, "the routes are gone")


def test_machines_cannot_connect_to_the_host(outside: Host, tmp_path: Path) -> None:
    with boot(outside, tmp_path) as lab:
        assert lab.stdout is not None
        first, machine = lab.stdout.readline().split()
        server = subprocess.Popen(outside.command(sys.executable, "-m", "http.server", "8080"))
        try:
            wait(lambda: outside.connect("169.254.78.1", 8080) == "connected\n", 20, "the host's server answers")
            inside = ["nsenter", f"--target={first}", "--mount", "nsenter", f"--net=/run/netns/{machine}"]
            connect = [sys.executable, "-c", CONNECT, "169.254.78.1", "8080"]
            assert "TimeoutError" in host.run([*inside, *connect], check=False).stderr
        finally:
            server.kill()
            server.wait()
            lab.communicate()


def test_a_network_that_the_host_uses_is_refused(outside: Host, tmp_path: Path) -> None:
    outside.run("ip", "address", "add", "192.168.10.200/24", "dev", "gw0")
    _, error = boot(outside, tmp_path).communicate()
    assert "192.168.10.0/24 is in use on this host (route to 192.168.10.0/24 dev gw0)" in error
