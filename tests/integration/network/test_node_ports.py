"""Test on which addresses NodePorts answer, with the real kube-proxy in network namespaces."""

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.resources import resource
from nodebake.protocol.paths import NODE_ENV
from tests.support.builder.cluster_files import cluster as cluster_text
from tests.support.builder.cluster_files import dual_stack, load, merged
from tests.support.builder.rendered import texts
from tests.support.needs import unavailable
from tests.support.network.routed_site import Site, python
from tests.support.upstream import KUBERNETES_1_34

VIRTUAL_IP = "192.168.10.9"
OTHER_IP = "192.168.10.8"
IPV4 = cluster_text(f"kubernetes: {{virtualIP: {VIRTUAL_IP}}}", planes=1)
CLUSTER = merged(IPV4, dual_stack(IPV4))
OWN_CHOICE = "kubernetes: {kubeProxy: {config: {nodePortAddresses: [primary]}}}"
IPTABLES = "kubernetes: {kubeProxy: {config: {mode: iptables}}}"
NO_NODE_PORT = 30081


def serve(address: str, port: int) -> list[str]:
    program = f"import socket; server = socket.create_server(('{address}', {port}))\nwhile True: server.accept()"
    return [sys.executable, "-c", program]


def connect(address: object, port: int = 30080) -> str:
    return python(f"import socket; socket.create_connection(('{address}', {port}), 3)")


def route_node_ports(site: Site, cluster: Cluster) -> None:
    """Run the script of api-vip.service on the control plane, with the capabilities of that unit."""
    variables = f"set -a; . {site.nodes['m0'].path(NODE_ENV)}"
    script = texts(cluster, cluster.control_planes[0])["/usr/local/lib/nodebake/route-node-ports"]
    site.run("m0", f"{variables}; setpriv --bounding-set=-all,+net_admin,+net_raw --no-new-privs sh", script)


@pytest.mark.long
@pytest.mark.needs("ip", "nft", "sysctl", "iptables", "root")
@pytest.mark.parametrize("variant", ["pinned", "older", "iptables"])
def test_node_ports_follow_the_virtual_ip(binaries: Path, tmp_path: Path, variant: str) -> None:
    programs = {path.name: path for path in binaries.iterdir()}
    if variant == "older":
        if not KUBERNETES_1_34.is_dir():
            unavailable(f"{KUBERNETES_1_34} not found: install conda-forge's package kubernetes-server=1.34 there")
        programs["kube-proxy"] = KUBERNETES_1_34 / "kube-proxy"
    folder = tmp_path / "programs"
    folder.mkdir()
    for name, path in programs.items():
        (folder / name).symlink_to(path)
    cluster = load(tmp_path, merged(CLUSTER, IPTABLES) if variant == "iptables" else CLUSTER)
    with ExitStack() as stack:
        site = Site(cluster, tmp_path, folder, stack)
        for namespace in site.nodes:
            site.connect(namespace)
        site.run("m0", f"ip address add {OTHER_IP}/24 dev eno1")
        route_node_ports(site, cluster)  # as at a boot, before kube-proxy has created its table
        site.start_control_plane()
        site.join("m0")
        add_service(site)
        site.wait("m1", connect(cluster.control_planes[0].address))

        site.run("m0", f"ip address add {VIRTUAL_IP}/24 dev eno1")  # as keepalived does at a failover
        for client in ("m1", "m0", "a"):
            site.run(client, connect(VIRTUAL_IP))
        site.run("m1", f"{connect(OTHER_IP)} 2>&1 | grep refused")
        site.start("m0", "host-server", *serve(VIRTUAL_IP, NO_NODE_PORT))
        for client in ("m1", "m0", "a"):
            site.wait(client, connect(VIRTUAL_IP, NO_NODE_PORT))

        route_node_ports(site, load(tmp_path, merged(CLUSTER, OWN_CHOICE)))
        site.run("m1", f"{connect(VIRTUAL_IP)} 2>&1 | grep refused")
        route_node_ports(site, cluster)  # as in an update, while kube-proxy runs
        site.run("m1", connect(VIRTUAL_IP))


def add_service(site: Site) -> None:
    site.add_pod("m0", "a")
    site.start("a", "ipv4-server", *serve("", 81))
    address = site.run("a", "ip -4 -brief address show eth0").split()[2].partition("/")[0]
    site.create(resource("v1", "Service", "web", spec={"type": "NodePort", "ports": [{"port": 81, "nodePort": 30080}]}))
    item = resource("discovery.k8s.io/v1", "EndpointSlice", "web", labels={"kubernetes.io/service-name": "web"})
    endpoints = [{"addresses": [address], "nodeName": "p1"}]
    site.create(item | {"addressType": "IPv4", "ports": [{"port": 81}], "endpoints": endpoints})
