"""Test the checks of the network against the real kernel, nft and iptables. Real connections show what is true."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest

from nodebake.protocol import paths
from tests.support import namespaces
from tests.support.firewalls import ONLY_SSH, remedies
from tests.support.namespaces import Host, connects
from tests.support.needs import require, unavailable

pytestmark = pytest.mark.built

LONG_S = 30  # for what must succeed
SHORT_S = 0.05  # for what must fail
Hosts = list[Host]


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    require("ip", "nft", "iptables", "sysctl")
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


def nft(rules: str) -> str:
    return f"nft -f - <<END\n{rules}\nEND"


def chain(hook: str, policy: str, rules: str, rest: str = "") -> str:
    """Return the command that loads a table with one chain at a hook. The chain lets answers pass."""
    start = f"type filter hook {hook} priority 0; policy {policy}; ct state established accept"
    return nft(f"table inet test {{\n{rest}\nchain {hook} {{ {start}; {rules}; }}\n}}")


def iptables(program: str, *rules: str) -> str:
    return "\n".join(f"{program} {rule}" for rule in rules)


def translated(policy: str, rule: str) -> str:
    """Return commands for a table that nft and iptables share. iptables-save prints the rule without its set."""
    start = f"type filter hook input priority 0; policy {policy}"
    table = nft(f"table ip filter {{\nchain INPUT {{ {start}; {rule}; }}\n}}")
    return f"{table}\niptables-nft -I INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT"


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


# The structure of the rules of ufw, firewalld and Docker, without most of their chains.
UFW = [
    "-P INPUT DROP",
    "-N not-local",
    "-N user-input",
    "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    "-A INPUT -j not-local",
    "-A INPUT -d 224.0.0.251 -p udp --dport 5353 -j ACCEPT",
    "-A INPUT -j user-input",
    "-A INPUT -m limit --limit 3/min -j LOG --log-prefix '[BLOCK] '",
    "-A not-local -m addrtype --dst-type LOCAL -j RETURN",
    "-A not-local -j DROP",
    "-A user-input -p tcp -m multiport --dports 22,2379:2380 -m comment --comment '-j DROP' -j ACCEPT",
]
DOCKER = ["-P FORWARD DROP", "-N DOCKER-USER", "-A FORWARD -j DOCKER-USER", "-A FORWARD -i docker0 -j ACCEPT"]
ZONES = """
chain public { tcp dport 22 ct state { new, untracked } accept; meta l4proto { icmp, ipv6-icmp } accept; }
chain zones { iifname "eth0" goto public; goto public; }
"""
TRUSTED = "set trusted { type ipv4_addr; flags interval; elements = { 192.168.10.1-192.168.10.3, 10.244.0.0/16 }; }"

BLOCKING = {
    "nftables": (nft(ONLY_SSH), 'chain input of the table "inet host-firewall" in nft'),
    "one port": (chain("input", "accept", "udp dport 8000-9000 drop"), "drops UDP port 8472 from other machines"),
    "one sender": (chain("input", "accept", "ip saddr 192.168.10.2 tcp dport 2380 drop"), "drops TCP port 2380"),
    "etcd's state": (chain("input", "accept", "tcp dport 2382 reject with tcp reset"), "drops TCP port 2382"),
    "output": (chain("output", "drop", "tcp dport 22 accept"), "TCP port 10250 to other machines"),
    "zones": (chain("input", "accept", "ct status dnat accept; jump zones; reject", ZONES), "TCP port 10250"),
    "verdict map": (chain("input", "accept", "tcp dport vmap { 22 : accept, 6444 : drop }"), "drops TCP port 6444"),
    "iptables": (iptables("iptables-nft", *UFW), 'chain INPUT of the table "filter" in iptables)'),
    "Docker": (iptables("iptables-nft", *DOCKER), "whose policy Docker sets) drops packets between pods"),
    "translated": (translated("drop", "tcp dport { 22, 80 } accept"), "drops TCP port 10250"),
    "answers": (iptables("iptables-nft", *DOCKER, "-A FORWARD -s 10.244.0.0/16 -j ACCEPT"), "drops answers of the API"),
}
HARMLESS = {
    "none": "true",
    "named set": chain("input", "drop", "ip saddr @trusted accept", TRUSTED),
    "interfaces": chain("forward", "drop", 'iifname { "cni*", "flannel.1" } accept'),
    "other protocols": chain("input", "accept", "ip6 saddr != ::1 drop; udp dport != 8472 drop; icmp code 0 drop"),
    "rate": chain("input", "accept", "limit rate over 1000/second drop"),
    "mark": chain("input", "drop", "meta mark 0 accept"),
    "untracked": chain(
        "input",
        "drop",
        "ct state untracked accept; meta l4proto tcp accept",
        "chain raw { type filter hook prerouting priority raw; udp dport 8472 notrack; }",
    ),
    "unused chain": chain("input", "accept", "counter", "chain unused { drop; }"),
    "iptables": iptables("iptables-nft", *UFW, "-A user-input ! -s 172.16.0.0/12 -j ACCEPT"),
    "extension": iptables("iptables-nft", "-P INPUT DROP", "-A INPUT -m addrtype --src-type UNICAST -j ACCEPT"),
    "translated": translated("accept", "tcp dport { 23, 25 } drop"),
    "answers": iptables(
        "iptables-nft",
        *DOCKER,
        "-A FORWARD -s 10.244.0.0/16 -j ACCEPT",
        "-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    ),
}


@pytest.mark.parametrize("name", BLOCKING)
def test_a_firewall_in_the_way_is_named_with_commands_that_help(hosts: Hosts, name: str) -> None:
    script, expected = BLOCKING[name]
    hosts[0].run(script)
    assert not works(hosts, SHORT_S)
    problems = hosts[0].problems()
    assert sum(expected in problem for problem in problems) == 1, problems
    assert hosts[1].problems() == []
    hosts[0].run(remedies(problems))
    assert hosts[0].problems() == []
    assert works(hosts, LONG_S)


@pytest.mark.parametrize("name", HARMLESS)
def test_a_firewall_that_lets_the_cluster_work_is_no_problem(hosts: Hosts, name: str) -> None:
    hosts[0].run(HARMLESS[name])
    assert works(hosts, LONG_S)
    assert hosts[0].problems() == []


def test_a_load_balancer_may_open_its_port_only_at_the_virtual_ip(hosts: Hosts) -> None:
    host = hosts[0]
    variables = host.system.path(paths.NODE_ENV).read_text()
    host.write(paths.NODE_ENV, variables.replace("control-plane", "load-balancer"))
    try:
        host.run(chain("input", "accept", "tcp dport 6443 drop"))
        assert len(host.problems()) == 1
        host.run("nft insert rule inet test input ip daddr 192.168.10.100 tcp dport 6443 accept")
        assert host.problems() == []
    finally:
        host.write(paths.NODE_ENV, variables)


def test_status_names_a_firewall_that_rolls_no_update_back(hosts: Hosts) -> None:
    host = hosts[0]
    status_before, health_before = host.call(namespaces.verdicts, host.system)
    host.run(nft(ONLY_SSH))
    status, health = host.call(namespaces.verdicts, host.system)
    inbound, forwarded = (problem for problem in status if problem not in status_before)
    assert "TCP port 10250 from other machines (for kubectl logs" in inbound and "(for DNS" in forwarded
    assert health == health_before


def test_rules_of_iptables_legacy_are_found(hosts: Hosts) -> None:
    """nft does not list these rules."""
    if subprocess.run(["unshare", "-rn", "iptables-legacy-save", "-t", "filter"], capture_output=True).returncode:
        pytest.skip("the kernel has no ip_tables")
    hosts[0].run("iptables-legacy -P FORWARD DROP")
    assert not works(hosts, SHORT_S)
    [problem] = hosts[0].problems()
    assert 'chain FORWARD of the table "filter" in iptables-legacy' in problem
    hosts[0].run(remedies([problem]))
    assert works(hosts, LONG_S) and hosts[0].problems() == []
    hosts[0].run("iptables-legacy -P FORWARD ACCEPT; iptables-legacy -F")


@pytest.mark.parametrize("key", ["net.ipv4.ip_forward", "net.ipv4.conf.flannel/1.forwarding"])
def test_forwarding_that_is_off_is_named_with_its_file(hosts: Hosts, key: str) -> None:
    hosts[0].write("/etc/sysctl.d/99-hardening.conf", f"{key} = 0\n")
    hosts[0].run(f"sysctl -qw {key}=0")
    assert not works(hosts, SHORT_S)
    [problem] = hosts[0].problems()
    assert f"{key} is 0" in problem and problem.endswith("from /etc/sysctl.d/99-hardening.conf")
    hosts[0].run(remedies([problem]))
    assert works(hosts, LONG_S) and hosts[0].problems() == []


def test_a_bridge_that_bypasses_netfilter_is_a_problem(hosts: Hosts) -> None:
    hosts[0].run("sysctl -qw net.bridge.bridge-nf-call-iptables=0")
    [problem] = hosts[0].problems()
    hosts[0].run(remedies([problem]))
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
        assert prober.problems() == []


def test_the_firewall_of_another_machine_is_a_warning(prober: Host, hosts: Hosts) -> None:
    hosts[1].run(nft(ONLY_SSH))
    [kubelet, pods] = prober.probe(*hosts[1:])
    assert "TCP port 10250 of control-2, so kubectl logs" in kubelet and "DNS pods on control-2 through" in pods


def test_a_machine_that_reaches_no_dns_pod_has_a_warning(prober: Host, hosts: Hosts) -> None:
    """The check of the firewall does not read this hook. So the rule stands for a filter outside of the machine."""
    prober.run(chain("prerouting", "accept", "udp dport 8472 drop"))
    assert prober.problems() == []
    [warning] = prober.probe(*hosts[1:])
    assert "DNS pods on control-2, control-3" in warning and "UDP port 8472" in warning


def test_a_smaller_mtu_of_another_machine_is_found(prober: Host, hosts: Hosts) -> None:
    hosts[2].run("ip link set eth0 mtu 1300")
    [warning] = prober.probe(*hosts[1:])
    assert "large packets do not reach the pods on control-3, although" in warning
