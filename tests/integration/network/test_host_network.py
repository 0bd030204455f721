"""Test the checks of the network against the real kernel and nft. Real connections show what is true."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodebake.protocol import paths
from tests.support.needs import require, unavailable
from tests.support.network import namespaces
from tests.support.network.namespaces import Host, connects

pytestmark = pytest.mark.built

LONG_S = 30  # for what must succeed
SHORT_S = 0.05  # for what must fail
Hosts = list[Host]


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    require("ip", "nft", "sysctl")
    script = "ip link add test type vxlan id 1 dstport 8472 && nft list tables && test -d /proc/sys/net/bridge"
    if subprocess.run(["unshare", "-rn", "sh", "-c", script], capture_output=True).returncode:
        unavailable("this test needs user namespaces and kernel modules: sudo modprobe -a vxlan nf_tables br_netfilter")
    with namespaces.cluster(tmp_path_factory.mktemp("hosts"), 3) as hosts:
        yield hosts


@pytest.fixture
def hosts(machines: Hosts) -> Iterator[Hosts]:
    yield machines
    for host in machines:
        host.reset(machines)


def chain(hook: str, policy: str, rules: str) -> str:
    """Return the command that loads a table with one chain at a hook. The chain lets answers pass."""
    start = f"type filter hook {hook} priority 0; policy {policy}; ct state established accept"
    return f"nft 'table inet test {{ chain {hook} {{ {start}; {rules}; }}; }}'"


ONLY_SSH = chain("input", "drop", "ip protocol icmp accept; tcp dport 22 accept")


def remedy(problem: str) -> str:
    """Return the command that a problem recommends."""
    return problem.partition("as root on this machine: ")[2].partition(". Then ")[0]


def works(hosts: Hosts, seconds: float) -> bool:
    """Return whether the connections that a cluster needs succeed, from and to the first machine."""
    host, peer, _ = hosts
    connections = [
        (peer.pod, host.pod_address, 53),
        (host.pod, peer.pod_address, 53),
        (host, host.pod_address, 53),
        (host.pod, namespaces.API_SERVICE, 6443),
        (host.pod, peer.address, 6443),
    ]
    connections += [(peer, host.address, port) for port in (2379, 2380, 2382, 6443, 6444, 10250)]
    connections += [(host, peer.address, port) for port in (2380, 2382, 6444, 10250)]
    return all(source.call(connects, address, port, seconds) for source, address, port in connections)


@pytest.mark.parametrize("key", ["net.ipv4.ip_forward", "net.ipv4.conf.flannel/1.forwarding"])
def test_forwarding_that_is_off_is_named_with_its_file(hosts: Hosts, key: str) -> None:
    hosts[0].write("/etc/sysctl.d/99-hardening.conf", f"{key} = 0\n")
    hosts[0].run(f"sysctl -qw {key}=0")
    assert not works(hosts, SHORT_S)
    [problem] = hosts[0].problems()
    assert f"{key} is 0" in problem and problem.endswith("from /etc/sysctl.d/99-hardening.conf")
    hosts[0].run(remedy(problem))
    assert works(hosts, LONG_S) and hosts[0].problems() == []


def test_a_bridge_that_bypasses_netfilter_is_a_problem(hosts: Hosts) -> None:
    hosts[0].run("sysctl -qw net.bridge.bridge-nf-call-iptables=0")
    [problem] = hosts[0].problems()
    hosts[0].run(remedy(problem))
    assert "bridge-nf-call-iptables is 0" in problem and hosts[0].problems() == []


def test_networkd_is_named_if_it_manages_the_bridge(hosts: Hosts) -> None:
    """The test writes the state file, because systemd-networkd does not run here."""
    host = hosts[0]
    index = host.call(host.system.text, "/sys/class/net/cni0/ifindex")
    path = f"/run/systemd/netif/links/{int(index or '')}"
    host.write(path, "ADMIN_STATE=unmanaged\nNETWORK_FILE=/etc/systemd/network/all.network\n")
    assert host.warnings() == []
    host.write(path, "ADMIN_STATE=configuring\nNETWORK_FILE=/etc/systemd/network/all.network\n")
    assert host.problems() == [] and len(host.warnings()) == 1
    host.run("ip address flush dev cni0")
    [problem] = host.problems()
    host.system.path(path).unlink()
    assert "cni0 has lost its address 10.244.1.1. systemd-networkd manages cni0 because of /etc/systemd/" in problem
    assert not works(hosts, SHORT_S)


def test_a_tunnel_that_is_down_is_a_problem(hosts: Hosts) -> None:
    hosts[0].run("ip link set flannel.1 down")
    [problem] = hosts[0].problems()
    assert "flannel.1 is down" in problem and not works(hosts, SHORT_S)


@pytest.mark.parametrize(
    ("route", "is_in_the_way"),
    [
        ("10.244.2.0/25 dev eth0", True),
        ("blackhole 10.244.1.0/28", True),
        ("10.0.0.0/8 dev eth0 table default", False),
        ("10.0.0.0/8 dev eth0 table 52", True),
        ("10.244.0.0/16 dev eth0", False),
        ("10.244.99.0/25 dev eth0", False),
    ],
)
def test_a_route_is_a_problem_only_if_it_takes_packets_of_pods(hosts: Hosts, route: str, is_in_the_way: bool) -> None:
    hosts[0].run(f"ip route add {route}; ip rule add lookup 52")
    problems = hosts[0].problems()
    does_work = works(hosts, SHORT_S if is_in_the_way else LONG_S)
    hosts[0].run(f"ip route delete {route}; ip rule delete lookup 52")
    assert does_work != is_in_the_way
    assert ["overlaps the pod network" in problem for problem in problems] == [True] * is_in_the_way


# ---- probes of other machines


@pytest.fixture
def prober(hosts: Hosts) -> Host:
    """The first machine. The kernel answers its probes before they return, so short timeouts cause no race."""
    hosts[0].call(namespaces.shorten_probes, 0.1)
    return hosts[0]


def test_a_machine_that_is_switched_off_causes_no_message(prober: Host, hosts: Hosts) -> None:
    assert prober.probe(*hosts[1:]) == []
    for other in hosts[1:]:
        other.run("ip link set eth0 down")
        assert prober.probe(*hosts[1:]) == []
        assert prober.problems() == prober.blocked_ports() == []


@pytest.mark.parametrize("port", [2379, 2380, 2382, 6443, 6444])
def test_a_blocked_port_is_named(prober: Host, hosts: Hosts, port: int) -> None:
    assert prober.blocked_ports() == []
    hosts[1].run(chain("input", "accept", f"ip protocol icmp drop; tcp dport {port} drop"))
    hosts[2].run(chain("input", "accept", f"tcp dport {port} reject with icmpx admin-prohibited"))  # as firewalld does
    [warning] = prober.blocked_ports()
    assert warning.startswith(f"cannot connect to TCP port {port} of 192.168.10.2, 192.168.10.3 (for ")


def test_status_names_a_firewall_that_rolls_no_update_back(prober: Host, hosts: Hosts) -> None:
    _, problems_before = prober.call(namespaces.verdicts, prober.system)
    hosts[1].run(ONLY_SSH)
    warnings, problems = prober.call(namespaces.verdicts, prober.system)
    assert any("TCP port 2380 of 192.168.10.2 (for etcd peers)" in warning for warning in warnings)
    assert problems == problems_before


def test_a_firewall_that_forwards_nothing_is_found(prober: Host, hosts: Hosts) -> None:
    """Docker sets this policy."""
    hosts[1].run(chain("forward", "drop", "iifname docker0 accept"))
    [warning] = prober.probe(*hosts[1:])
    assert "DNS pods on control-2 through" in warning and "forwarding" in warning


def test_the_firewall_of_another_machine_is_a_warning(prober: Host, hosts: Hosts) -> None:
    hosts[1].run(ONLY_SSH)
    [kubelet, pods] = prober.probe(*hosts[1:])
    assert "TCP port 10250 of control-2, so kubectl logs" in kubelet and "DNS pods on control-2 through" in pods


def test_a_machine_that_reaches_no_dns_pod_has_a_warning(prober: Host, hosts: Hosts) -> None:
    prober.run(chain("prerouting", "accept", "udp dport 8472 drop"))
    assert prober.problems() == []
    [warning] = prober.probe(*hosts[1:])
    assert "DNS pods on control-2, control-3" in warning and "UDP port 8472" in warning


def test_a_firewall_that_forwards_only_ping_is_named(prober: Host, hosts: Hosts) -> None:
    """ufw has such rules."""
    hosts[1].run(chain("forward", "drop", "ip protocol icmp accept"))
    [warning] = prober.probe(*hosts[1:])
    assert "on control-2 through the pod network, but TCP does not. Either a firewall" in warning


@pytest.mark.needs("ethtool")
@pytest.mark.usefixtures("machines")
def test_a_faulty_checksum_offload_is_named_and_the_remedy_works(tmp_path: Path) -> None:
    with namespaces.cluster(tmp_path, 2) as (host, peer):
        rules = "type filter hook forward priority 0; udp dport 8472 drop"
        host.switch.run(f"nft 'table bridge test {{ chain forward {{ {rules}; }}; }}'")
        host.switch.call(namespaces.relay_tunnel, "port1", "port2")
        host.switch.call(namespaces.relay_tunnel, "port2", "port1")
        [warning] = host.probe(peer)
        assert "checksum offload is faulty" in warning
        command = warning.partition(f"on both machines: {paths.CURRENT_PAYLOAD}/bin/")[2].partition(". See ")[0]
        host.run(command)
        assert not host.pod.call(connects, peer.pod_address, 53, 0.5)
        peer.run(command)
        assert host.pod.call(connects, peer.pod_address, 53, LONG_S)
        assert host.probe(peer) == []


def test_a_smaller_mtu_of_another_machine_is_found(prober: Host, hosts: Hosts) -> None:
    hosts[2].run("ip link set eth0 mtu 1300")
    [warning] = prober.probe(*hosts[1:])
    assert "large packets do not reach the pods on control-3, although" in warning


def test_a_dual_stack_node_must_forward_ipv6(hosts: Hosts) -> None:
    host = hosts[0]
    variables = host.system.text(paths.NODE_ENV) or ""
    host.write(paths.NODE_ENV, f"{variables}NODE_IP6=fd00::1\n")
    problems = host.problems()
    host.write(paths.NODE_ENV, variables)
    assert "net.ipv6.conf.all.forwarding is 0" in problems[0]
    assert host.problems() == []
