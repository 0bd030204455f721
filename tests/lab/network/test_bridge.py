"""Install a control plane on a bridge with DHCP, and change its network with the real netplan and systemd-networkd."""

from dataclasses import replace
from datetime import UTC, datetime
from subprocess import CompletedProcess

import pytest

from nodebake.builder.clusterfile import validation
from tests.conftest import Project
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, wait_healthy
from tests.lab.harness.updates import WHOLE, build, carry

PLANE = "control-1"
DHCP_SERVER = (
    "dnsmasq --no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping --dhcp-authoritative"
    " --dhcp-range=192.168.10.100,192.168.10.110 --dhcp-host=52:54:00:00:10:0b,192.168.10.11"
)
POD_ROUTE = "10.99.0.0/24 via 192.168.10.21 dev br0 proto bird"  # as Calico writes it
POD_RULE = "from 10.99.0.0/24 lookup 77"


@pytest.mark.needs("dnsmasq")
def test_a_control_plane_on_a_bridge_tries_new_networks(bake: Baker) -> None:
    project = bake("bridged")
    cluster = validation.load(project.clusters / "bridged.yaml", now=datetime.now(UTC))
    only_cards = tuple(node._replace(network=node.network._replace(netplan_json="")) for node in cluster.nodes)
    with Lab(project.root / "build/bridged", replace(cluster, nodes=only_cards)) as lab:
        lab.namespaces.start(DHCP_SERVER.split())
        lab.machine("worker-1")
        plane = lab.machine(PLANE)
        plane.write("/etc/cloud/cloud.cfg.d/90-lab.cfg", "datasource_list: [NoCloud, None]\n")  # allows netplan
        run_steps(lab, install, use_the_bridge, change_the_bridge, lose_the_reservation)


def use_the_bridge(lab: Lab) -> None:
    plane = lab.machine(PLANE)
    plane.run("mount --bind /usr/bin/true /usr/bin/udevadm")  # `netplan apply` fails without udev
    plane.run(f"ip route add {POD_ROUTE} && ip rule add {POD_RULE} && ip link show spare")
    assert "metric 50" in plane.run("ip route show 10.50.0.0/16").stdout
    checks.apply(lab, *workload.web())
    check_network(lab, priority=32768)


def change_the_bridge(lab: Lab) -> None:
    changes = {
        "spare: {optional: true}": "",
        "10.50.": "10.51.",
        "dhcp4:": "parameters: {stp: false, priority: 7}\n            dhcp4:",
    }
    result = update(lab, changes)
    assert result.returncode == 0, result.stdout + result.stderr
    check_network(lab, priority=7)
    state = lab.machine(PLANE).run("ip route && ip link").stdout
    assert "10.51.0.0/16" in state and "10.50.0.0/16" not in state and "spare" not in state


def lose_the_reservation(lab: Lab) -> None:
    """With another MAC address, the machine has a working network, but not its own address."""
    result = update(lab, {"10:0b": "10:0c", "priority: 7": "priority: 8", "br0": "br1"})
    output = result.stdout + result.stderr
    assert result.returncode != 0 and "does not get its address 192.168.10.11" in output, output
    check_network(lab, priority=7)
    assert "br1" not in lab.machine(PLANE).run("ip link").stdout


def update(lab: Lab, changes: dict[str, str]) -> CompletedProcess[str]:
    """Replace texts in the cluster file, and update the cluster."""
    for old, new in changes.items():
        lab.cluster.file.write_text(lab.cluster.file.read_text().replace(old, new))
    plane = lab.machine(PLANE)
    bundle = carry(plane, build(lab, Project(lab.build.parents[1])))
    return plane.run(f"nodebake update {bundle} --yes --canary=10", check=False, timeout=WHOLE)


def check_network(lab: Lab, priority: int) -> None:
    plane = lab.machine(PLANE)
    wait_healthy(plane)
    plane.wait(lambda: plane.run("ip address show br0 | grep 192.168.10.9/"), 60, "the bridge has the virtual IP")
    [pod] = checks.wait_pods(lab, "app=web", 1, BOOT)
    url = f"http://{pod['status']['podIP']}:8080/"
    lab.wait(lambda: checks.fetch_from_machine(lab, PLANE, url) == "worker-1", 60, "the worker's pod answers")
    values = plane.run("cd /sys/class/net && cat br0/bridge/priority flannel.1/mtu").stdout
    assert values.split() == [str(priority), "1350"]
    assert POD_ROUTE in plane.run("ip route").stdout and POD_RULE in plane.run("ip rule").stdout
