"""Send IPv6 packets through the rules that guard the policy enforcer. The node and its pods are network namespaces."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.lab.namespaces import Namespaces
from tests.lab.network.policies import PRELUDE
from tests.lab.network.policy_checks import IPV6_PATHS, NESTED_FRAGMENT, SEND_FROM
from tests.support.builder.cluster_files import SMALL, dual_stack, load, merged
from tests.support.builder.rendered import texts
from tests.support.needs import unavailable
from tests.support.network import cni

pytestmark = [pytest.mark.slow, pytest.mark.needs("ip", "nft", "sysctl")]

DUAL_STACK = merged(SMALL, dual_stack(SMALL))
# The pods a and b are on the bridge, and c is behind a route. The counter is where the enforcer takes its packets.
NETWORK = """
sysctl -qw net.ipv6.conf.default.disable_ipv6=0 net.ipv6.conf.default.accept_dad=0 net.ipv6.conf.all.forwarding=1
sysctl -qw net.bridge.bridge-nf-call-ip6tables=1
nft 'table inet enforcer { chain last { type filter hook postrouting priority 95; tcp sport 9 counter; }; }'
ip link add cni0 up type bridge
ip link add remote up type bridge
add_pod() {
    ip address replace $3::1/64 dev $2
    ip netns add $1
    ip netns exec $1 sysctl -qw net.ipv6.conf.default.accept_dad=0
    ip link add veth$1 up master $2 type veth peer name eth0 netns $1
    ip -n $1 link set eth0 up
    ip -n $1 address add $3::$1/64 dev eth0
    ip -n $1 route add default via $3::1
    ip netns exec $1 sh -c "sleep infinity >&- 2>&- & echo x/$1 $3::$1 \\$!"
    until ip -n $1 address | grep -q fe80; do sleep 0.1; done
}
add_pod a cni0 fd00:244
add_pod b cni0 fd00:244
add_pod c remote fd00:244:0:1
"""
CNI_NETWORK = """
sysctl -qw net.ipv6.conf.default.disable_ipv6=0 net.bridge.bridge-nf-call-ip6tables=1
for pod in a b c; do
    ip netns add $pod
    cni ADD $pod >$pod.json
    address=$(grep -o 'fd00[0-9:]*/' $pod.json | tr -d /)
    ip netns exec $pod sh -c "sleep infinity >&- 2>&- & echo x/$pod $address \\$!"
done
"""
SUBNETS = "FLANNEL_SUBNET=10.244.0.1/24\nFLANNEL_IPV6_SUBNET=fd00:244::1/64\nFLANNEL_MTU=1450\n"
HELPERS = """
servers = [socket_in(pod, family=socket.AF_INET6) for pod in PODS]
for server in servers:
    server.bind(("", 80))
    server.listen()
def arrives(source, target, size):
    client, server = (socket_in(pod, socket.SOCK_DGRAM, socket.AF_INET6) for pod in (source, target))
    server.bind((PODS[target][0], 0))
    client.sendto(bytes(size), server.getsockname())
    try:
        return len(server.recv(size)) == size
    except TimeoutError:
        return False
"""


class Node:
    def __init__(self, lab: Namespaces, folder: Path, network: str) -> None:
        self.lab = lab
        self._folder = folder
        lines = lab.run(["sh", "-ec", network]).stdout.splitlines()
        self._pods = {name: place for name, *place in map(str.split, lines)}

    def guard(self, cluster_file: str) -> None:
        """Load a cluster's rules. The host may lack nft_queue, so they act as if the enforcer denied all pings."""
        cluster = load(self._folder, cluster_file)
        rules = texts(cluster, cluster.nodes[0])["/etc/nodebake/guard-policies.nft"]
        self.lab.run(["nft", "-f", "-"], stdin=rules.replace("queue num 100", "drop"))

    def run(self, program: str) -> Any:
        text = f"{PRELUDE}{HELPERS}{SEND_FROM}{program}\nprint(json.dumps(result))"
        return json.loads(self.lab.run([sys.executable, "-c", text, json.dumps(self._pods), ""]).stdout)


@pytest.fixture
def lab() -> Iterator[Namespaces]:
    if os.geteuid():
        unavailable("this test needs root")
    with closing(Namespaces()) as lab:
        yield lab


@pytest.fixture
def node(lab: Namespaces, tmp_path: Path) -> Node:
    return Node(lab, tmp_path, NETWORK)


@pytest.mark.parametrize(("text", "paths"), [(SMALL, []), (DUAL_STACK, ["global"])], ids=["IPv4", "dual stack"])
def test_link_local_packets_and_pings_do_not_bypass_the_enforcer(node: Node, text: str, paths: list[str]) -> None:
    assert node.run(IPV6_PATHS) == ["global", "link-local", "ping"]
    node.guard(text)
    node.lab.run(["ip", "-all", "netns", "exec", "ip", "-6", "neighbour", "flush", "all"])
    assert node.run(IPV6_PATHS) == paths


def test_only_reassembled_packets_reach_the_enforcer(node: Node) -> None:
    node.guard(DUAL_STACK)
    # Some kernels drop this packet when they reassemble it, which they skip for untracked packets.
    early = "chain first { type filter hook prerouting priority -500; tcp sport 9 notrack; }"
    node.lab.run(["nft", f"table inet enforcer {{ {early}; }}"])
    pairs = [("x/b", "x/a"), ("x/c", "x/a"), ("x/a", "x/c")]
    assert node.run(f"{NESTED_FRAGMENT}result = [arrives(*pair, size=4000) for pair in {pairs}]") == [True] * 3
    assert "packets 0 " in node.lab.run(["nft", "list table inet enforcer"]).stdout


def test_sources_outside_the_pod_network_are_dropped(node: Node) -> None:
    node.guard(DUAL_STACK)
    assert node.run("result = send_from('fd00:244::99', 'x/b', 'x/a')")
    assert not node.run("result = send_from('fd00:10::11', 'x/b', 'x/a')")


@pytest.mark.built
def test_a_pod_cannot_forge_its_source_address(lab: Namespaces, binaries: Path, tmp_path: Path) -> None:
    cluster = load(tmp_path, DUAL_STACK)
    files = texts(cluster, cluster.nodes[0])
    (tmp_path / "subnets").write_text(SUBNETS)
    conflist = tmp_path / "conflist"
    lab.run(["sh", "-s", tmp_path / "subnets", conflist], stdin=files["/usr/local/lib/nodebake/write-cni-config"])
    prelude = cni.shell_function(conflist, files[cni.PLUGIN], binaries)
    node = Node(lab, tmp_path, prelude + CNI_NETWORK)

    addresses = "PODS['x/b'][0], PODS['x/c'][0], 'fd00:244::1', 'fd00:244:0:1::2'"
    program = f"result = [send_from(address, 'x/b', 'x/a') for address in ({addresses})]"
    for _ in range(2):
        assert node.run(program) == [["bind", "pktinfo"], [], [], []]
        lab.run(["nft", "flush ruleset"])
        node.guard(DUAL_STACK)
    lab.run(["ip", "netns", "exec", "b", "nft", "flush ruleset"])
    assert node.run(program) == [["bind", "pktinfo"]] * 4, "without the pod's rule, the attack must work"

    # The runtime gets the errors of `bridge`, and no result for a pod without the rule.
    assert "already exists" in json.loads(lab.run(["sh", "-ec", f"{prelude}! cni ADD a"]).stdout)["msg"]
    without_nft = cni.shell_function(conflist, files[cni.PLUGIN].replace("bin/nft", "bin/false"), binaries)
    assert lab.run(["sh", "-ec", f"{without_nft}cni DEL a; ! cni ADD a"]).stdout == ""
