"""Move a cluster to another network, as maintain.md says, with the real netplan and systemd-networkd."""

import re
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from nodebake.builder.lab.network import BRIDGE
from nodebake.builder.model.cluster import Node
from nodebake.protocol.exit_codes import ExitCode
from tests.conftest import Project
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT, Baker, install, power_on, run_steps, status, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, build, carry
from tests.support.manual import runbook

# The first three bytes of the sites' networks. The gateway and DNS server is .1, and the virtual IP .9.
OLD = "10.10.0"
NEW = "10.20.0"
THIRD = "10.30.0"
CLIENT = "198.51.100.1"  # beyond the gateway
DNSMASQ = "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts"
FETCH = "import sys, urllib.request as u; print(u.build_opener(u.ProxyHandler({})).open(sys.argv[1], timeout=3).read())"
WITHOUT_UDEV = "[Service]\nExecStartPost=/usr/bin/mount --bind /usr/bin/true /usr/bin/udevadm\n"  # for `netplan apply`

pytestmark = pytest.mark.needs("dnsmasq")


def test_a_highly_available_cluster_moves(bake: Baker) -> None:
    with with_netplan(bake, "moving") as lab:
        run_steps(lab, install_at_the_old_site, move, set_the_addresses, update)


def test_a_vendors_box_gets_its_address_on_site(bake: Baker) -> None:
    with with_netplan(bake, "box") as lab:
        run_steps(lab, install_at_the_old_site, move, mistype_the_network, set_the_addresses, update)
        run_steps(lab, use_dhcp, leave_the_address_to_updates)


@contextmanager
def with_netplan(bake: Baker, name: str) -> Iterator[Lab]:
    with switched_on(bake, name) as lab:
        for machine in lab.machines.values():
            machine.write("/etc/cloud/cloud.cfg.d/90-lab.cfg", "datasource_list: [NoCloud, None]\n")  # allows netplan
            machine.write("/etc/systemd/system/lab-stand-ins.service.d/udevadm.conf", WITHOUT_UDEV)
        leases = f"--leasefile-ro --no-ping --dhcp-authoritative --dhcp-range={NEW}.100,{NEW}.100"
        lab.namespaces.start(f"{DNSMASQ} {leases}".split())
        yield lab


def install_at_the_old_site(lab: Lab) -> None:
    if lab.cluster.control_planes[0].site_address:  # the kubeconfig has these addresses
        renumber(lab, OLD)
    install(lab)
    checks.apply(lab, *workload.web())
    checks.wait_pods(lab, "app=web", 1, BOOT)
    renumber(lab, OLD)
    for node in lab.cluster.nodes:
        if not node.site_address:
            set_address(lab, node, OLD)
    check_from_outside(lab, OLD)


def move(lab: Lab) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: machine.shutdown(BOOT), lab.machines.values()))
    renumber(lab, NEW)
    power_on(lab)
    for machine in lab.machines.values():
        assert f"the gateway {OLD}.1 does not answer" in warnings(machine)


def mistype_the_network(lab: Lab) -> None:
    machine = first_plane(lab)
    result = machine.run(f"nodebake address {THIRD}.11/24 --gateway {THIRD}.1", check=False, timeout=BOOT)
    assert result.returncode == ExitCode.NETWORK_CHANGE, result.stderr
    assert f"the gateway {THIRD}.1 does not answer" in result.stderr
    addresses = machine.run("ip -4 address show eno1").stdout
    assert f"{OLD}.11/24" in addresses and THIRD not in addresses


def set_the_addresses(lab: Lab) -> None:
    for node in lab.cluster.nodes:
        set_address(lab, node, NEW)
    check_from_outside(lab, NEW)
    assert f"do not answer: dnsUpstream {lab.cluster.dns_upstream[0]}" in warnings(first_plane(lab))


def update(lab: Lab) -> None:
    """The update changes the machines' networks, but its cluster file does not have the new addresses."""
    routes = f"machineNetwork: {{routes: [{{to: {NEW}.0/23, via: 192.168.10.254}}]}}"  # the site's /24 has precedence
    install_update(lab, routes, f"networking: {{dnsUpstream: [{NEW}.1]}}")
    check_from_outside(lab, NEW)
    for machine in lab.machines.values():
        assert f"{NEW}.0/23 via 192.168.10.254" in machine.run("ip route").stdout
        assert not re.search("of the site|site's network|the gateway|virtual IP", warnings(machine))


def use_dhcp(lab: Lab) -> None:
    machine = first_plane(lab)
    machine.run(f"nodebake address dhcp --virtual-ip {NEW}.9", timeout=BOOT)
    machine.shutdown()
    machine.power_on()
    wait_healthy(machine)
    for address in (f"{NEW}.100", f"{NEW}.9"):
        check_api(lab, address)
        check_node_port(lab, address)
    assert f"{NEW}.11/" not in machine.run("ip -4 address").stdout


def leave_the_address_to_updates(lab: Lab) -> None:
    machine = first_plane(lab)
    machine.run("nodebake address reset", timeout=BOOT)
    machine.wait(lambda: NEW not in machine.run("ip -4 address").stdout, 30, "the site's addresses are gone")
    renumber(lab, THIRD)
    site = f"extraNetworks: [{{subnet: {THIRD}.0/24, address: {THIRD}.11}}]"
    install_update(
        lab,
        f"nodes: [{{name: only, role: control-plane, address: 192.168.10.11, {site}}}]",
        f"machineNetwork: {{gateway: {THIRD}.1}}",
        f"networking: {{dnsUpstream: [{THIRD}.1]}}",
        f"kubernetes: {{virtualIP: {THIRD}.9}}",
    )
    check_from_outside(lab, THIRD)
    lab.kubectl("get", "nodes")  # the new kubeconfig has the site address


def renumber(lab: Lab, site: str) -> None:
    """Make the lab a site's gateway. The lab sends from an address beyond it, and has none in the cluster's subnet."""
    commands = [
        f"address flush dev {BRIDGE}",
        "link set lo up",
        f"address replace {CLIENT}/32 dev lo",
        f"address add {site}.1/24 dev {BRIDGE} noprefixroute",
        f"route add {site}.0/24 dev {BRIDGE} src {CLIENT}",
    ]
    lab.namespaces.run(["ip", "-4", "-batch", "-"], stdin="\n".join([*commands, ""]))


def site_ip(node: Node, site: str) -> str:
    return f"{site}.{node.address.packed[3]}"


def set_address(lab: Lab, node: Node, site: str) -> None:
    [step] = [step for step in runbook.steps("move-a-cluster") if "nodebake address" in step.commands]
    command = step.commands.strip().removeprefix("sudo ").replace(f"{NEW}.11", site_ip(node, NEW)).replace(NEW, site)
    if node.role != "control-plane":
        command = command.partition(" --virtual-ip")[0]
    output = lab.machine(node.name).run(f"{command} 2>&1", timeout=BOOT).stdout
    print(command, output, sep="\n")
    assert step.promised[0] in output


def install_update(lab: Lab, *changes: str) -> None:
    machine = first_plane(lab)
    bundle = carry(machine, build(lab, Project(lab.build.parents[1]), *changes))
    machine.run(f"nodebake update {bundle} --yes --canary=10", timeout=WHOLE)


def check_from_outside(lab: Lab, site: str) -> None:
    for node in lab.cluster.nodes:
        wait_healthy(lab.machine(node.name))
        check_node_port(lab, site_ip(node, site))
    for address in (*(site_ip(node, site) for node in lab.cluster.control_planes), f"{site}.9"):
        check_api(lab, address)

    def has_one_holder() -> bool:
        return sum(f" {site}.9/" in machine.run("ip -4 address").stdout for machine in lab.machines.values()) == 1

    lab.wait(has_one_holder, 30, "one machine has the virtual IP")


def check_node_port(lab: Lab, address: str) -> None:
    fetch = partial(lab.namespaces.run, [sys.executable, "-c", FETCH, f"http://{address}:{workload.PORT}/"])
    lab.wait(fetch, BOOT, f"the NodePort answers at {address}")


def check_api(lab: Lab, address: str) -> None:
    """Change only `server` in a copy of the administrator's kubeconfig."""
    config = shutil.copy(lab.admin_conf, lab.folder / "moved.conf")
    kubectl = ["env", f"HOME={lab.folder}", str(lab.folder / "kubectl"), f"--kubeconfig={config}"]
    lab.namespaces.run([*kubectl, "config", "set", f"clusters.{lab.cluster.name}.server", f"https://{address}:6443"])
    get_nodes = partial(lab.namespaces.run, [*kubectl, "get", "nodes", "--request-timeout=5s"])
    lab.wait(get_nodes, 120, f"the API answers at {address}")


def first_plane(lab: Lab) -> Machine:
    return lab.machine(lab.cluster.control_planes[0].name)


def warnings(machine: Machine) -> str:
    """Return the warnings of `nodebake status`, as soon as the machine is healthy."""
    return "\n".join(machine.wait(partial(status, machine), BOOT, "the machine is healthy")["warnings"])
