"""Check a site address with the real kernel, netplan and keepalived, in network namespaces."""

import socket
import subprocess
import threading
from collections.abc import Iterator
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from nodebake.agent.install.networking import site_address
from nodebake.agent.status.network import site
from nodebake.builder.render import overlays
from nodebake.builder.render.network import node_file
from nodebake.protocol import paths
from nodebake.protocol.machine.choices import DHCP, SiteAddress
from tests.support.builder.cluster_files import load
from tests.support.kubernetes.plane import eventually
from tests.support.needs import require, unavailable
from tests.support.network import namespaces
from tests.support.network.namespaces import Host

pytestmark = [pytest.mark.built, pytest.mark.gate]

TEXT = """\
apiVersion: nodebake/v1
name: ship
machineNetwork:
  {subnet: 192.168.10.0/24, gateway: 10.10.0.1, interface: eth0, ntp: [10.10.0.1], nameservers: [10.10.0.1]}
networking: {dnsUpstream: ["10.10.0.1:5353"]}
kubernetes:
  virtualIP: 10.10.0.9
  etcd: {backupTarget: {url: "https://10.10.0.1:6444/bucket", username: key, passwordFile: password}}
addons: {serviceAddresses: [10.10.0.200-10.10.0.210]}
nodes:
  - name: control-1
    role: control-plane
    address: 192.168.10.1
    extraNetworks: [{subnet: 10.10.0.0/24, address: 10.10.0.11}]
"""
MOVED = SiteAddress("10.20.0.11/24", "10.20.0.1", "10.20.0.9")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    """Return a control plane with the files of TEXT, and the gateway and server of its first site."""
    require("ip", "nft", "sysctl")
    if subprocess.run(
        ["unshare", "-rn", "ip", "link", "add", "type", "vxlan", "id", "1"], capture_output=True
    ).returncode:
        unavailable("this test needs user namespaces and a kernel module: sudo modprobe vxlan")
    (tmp_path / "password").write_text("a-long-secret-of-the-bucket\n")
    cluster = load(tmp_path, TEXT)
    [node] = cluster.nodes
    files = overlays.node_files(cluster, node, generated="a", install_by="b")
    files += [*overlays.settings(cluster, node.role, {"pause": "any"}), node_file(cluster, node)]
    with namespaces.cluster(tmp_path, 2) as (machine, server):
        for file in files:
            machine.write(file.path, (file.data or b"").decode())
        connect(machine, server, "10.10.0")
        yield [machine, server]


def connect(machine: Host, server: Host, network: str) -> None:
    server.run(f"ip address flush to 10.10.0.0/24; ip address add {network}.1/24 dev eth0")
    machine.run(f"ip address flush to 10.10.0.0/24; ip address add {network}.11/24 dev eth0")
    machine.run(f"ip route replace default via {network}.1")


def answer_queries() -> None:
    def echo(channel: socket.socket) -> None:
        while True:
            channel.sendto(*channel.recvfrom(512))

    for port in (53, 123, 5353):
        channel = socket.socket(type=socket.SOCK_DGRAM)
        channel.bind(("", port))
        threading.Thread(target=echo, args=(channel,), daemon=True).start()


def warnings(machine: Host) -> str:
    return "\n".join(machine.call(site.warnings, machine.system))


def test_status_names_what_belongs_to_the_previous_site(hosts: list[Host]) -> None:
    machine, server = hosts
    assert "do not answer: ntp 10.10.0.1, dnsUpstream 10.10.0.1:5353, nameservers 10.10.0.1." in warnings(machine)
    server.call(answer_queries)
    assert warnings(machine) == ""
    server.run("ip address flush to 10.10.0.0/24")
    machine.run("ip neighbour flush all")
    assert "the gateway 10.10.0.1 does not answer" in warnings(machine)
    connect(machine, server, "10.20.0")
    machine.run("ip address add 10.10.0.9/24 dev eth0")  # as keepalived does
    site_address.store(machine.system, MOVED._replace(virtual_ip=""))
    text = warnings(machine)
    assert "gateway" not in text and "backupTarget 10.10.0.1:6444" in text
    assert "virtualIP 10.10.0.9 is not in" in text and "serviceAddresses 10.10.0.200-10.10.0.210 is not in" in text
    site_address.store(machine.system, MOVED)
    assert "virtualIP" not in warnings(machine)


@pytest.mark.needs("keepalived", "root")
def test_status_names_a_control_plane_with_another_virtual_ip(hosts: list[Host]) -> None:
    machine, other = hosts
    machine.write(paths.API_SERVERS, "".join(f"{host.name} {host.address}\n" for host in hosts))
    settings = f"unicast_peer {{\n{machine.address}\n}}\nvirtual_ipaddress {{\n10.10.0.9\n}}"
    other.write("/config", f"vrrp_instance api {{\ninterface eth0\nvirtual_router_id 1\n{settings}\n}}\n")
    other.run(f"""
        mount -t tmpfs tmpfs /run
        /usr/sbin/keepalived --dont-fork --vrrp --use-file={other.system.path("/config")} >/dev/null 2>&1 &
        echo $! >/run/pid
    """)
    try:
        site_address.store(machine.system, SiteAddress("10.10.0.11/24", "10.10.0.1", "10.10.0.8"))
        expected = "control-2 has the virtual IP 10.10.0.9, but this machine has 10.10.0.8"
        eventually(lambda: expected in warnings(machine), "status names the other address")
        site_address.store(machine.system, None)
        assert "virtual IP" not in warnings(machine)
    finally:
        other.run("kill $(cat /run/pid)")


def test_a_machine_without_a_site_address_probes_nothing(hosts: list[Host]) -> None:
    machine, _ = hosts
    machine.write(paths.NODE_ENV, f"NODE_IP={machine.address}\n")
    assert warnings(machine) == ""


def test_only_a_lease_on_the_first_interface_counts(hosts: list[Host]) -> None:
    machine, _ = hosts
    site_address.store(machine.system, SiteAddress(DHCP))
    assert "no DHCP server answers" in warnings(machine)
    for interface, problem in (("cni0", "no DHCP server answers"), ("eth0", None)):
        machine.run(f"ip address add 10.20.0.100/24 dev {interface} valid_lft 600 preferred_lft 600")
        assert machine.call(site.lease_problem, machine.system) == problem


def test_status_names_a_later_lease_in_one_of_the_clusters_networks(hosts: list[Host]) -> None:
    machine, _ = hosts
    site_address.store(machine.system, SiteAddress(DHCP))
    machine.run("ip address add 10.96.3.100/24 dev eth0 valid_lft 600 preferred_lft 600")
    assert "10.96.3.0/24 overlaps 10.96.0.0/16" in warnings(machine)


@pytest.mark.needs("netplan")
@pytest.mark.parametrize(
    ("choice", "expected"),
    [(MOVED, {"Address=10.20.0.11/24", "Gateway=10.20.0.1"}), (SiteAddress(DHCP), {"DHCP=ipv4", "UseNTP=false"})],
)
def test_netplan_takes_a_choice(hosts: list[Host], choice: SiteAddress, expected: set[str], tmp_path: Path) -> None:
    file = tmp_path / "root/etc/netplan/machine.yaml"
    file.parent.mkdir(parents=True)
    file.touch(mode=0o600)
    file.write_text(site_address.merged(hosts[0].system, choice) or "")
    command = ["/usr/libexec/netplan/generate", "--root-dir", str(tmp_path / "root")]
    result = subprocess.run(command, env={"SYSTEMD_OFFLINE": "1"}, capture_output=True, text=True)
    assert result.returncode == 0 and "WARNING" not in result.stderr, result.stderr
    lines = set((tmp_path / "root/run/systemd/network/10-netplan-eth0.network").read_text().splitlines())
    assert {"Address=192.168.10.1/24", "Destination=10.96.0.0/16", *expected} <= lines
    assert not lines & {"Address=10.10.0.11/24", "Gateway=10.10.0.1"}


@pytest.mark.needs("keepalived", "root")  # keepalived checks who owns the programs that it calls
@pytest.mark.parametrize(
    ("site_interface", "variables", "expected"),
    [
        ("eth0", "", "10.10.0.9/24"),
        ("cni0", "", "10.10.0.9/24"),
        ("eth0", "CHOSEN_VIRTUAL_IP=10.250.0.9/32", "10.250.0.9/32"),
    ],
)
def test_keepalived_adds_the_virtual_ip(hosts: list[Host], site_interface: str, variables: str, expected: str) -> None:
    """Machines with the same address must have the same router ID, whatever their cluster files say."""
    router_id = int(IPv4Interface(expected).ip) % 255 + 1
    machine, _ = hosts
    root = machine.system.root
    script = (overlays.OVERLAYS / "virtual-address/usr/local/lib/nodebake/write-vip-config").read_text()
    config = machine.system.path("/etc/nodebake/keepalived.conf")
    config.write_text(config.read_text().replace("/usr/local/lib/nodebake/check-api", "/usr/bin/true"))
    machine.write("/script", script.replace("/etc/nodebake", f"{root}/etc/nodebake"))
    machine.run(f"""
        ip address flush to 10.10.0.0/24; ip address add 10.10.0.11/24 dev {site_interface}
        mount -t tmpfs tmpfs /run; mkdir /run/api-vip
        set -a; . {root}{paths.NODE_ENV}; {variables}
        sh {root}/script
        grep -x "virtual_router_id {router_id}" /run/api-vip/addresses.conf || exit 1
        /usr/sbin/keepalived --dont-fork --log-console --vrrp --use-file=/run/api-vip/keepalived.conf &
        trap "kill $!" EXIT
        timeout 60 sh -c 'until ip -oneline address | grep -q "{site_interface} *inet {expected}"; do sleep 0.2; done'
    """)
