"""Test pods and Services of a dual-stack cluster, with real programs in network namespaces."""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.checks import closure
from nodebake.builder.checks.trial_install.api_server import PROGRAMS, ApiServer
from nodebake.builder.model.resources import resource
from nodebake.builder.render import network
from tests.lab.harness.checks import HARMLESS
from tests.support.builder import artifacts
from tests.support.builder.cluster_files import cluster, dual_stack, load, merged
from tests.support.needs import unavailable
from tests.support.network import cni
from tests.support.network.routed_site import Site, python

pytestmark = pytest.mark.built

IPV4 = cluster(planes=1)
TEXT = merged(IPV4, dual_stack(IPV4))
ROUTED = """\
machineNetwork: {ipv6: {gateway: "fd00:10::1"}}
nodes:
  - {name: p1, role: control-plane, address: 192.168.10.11, address6: "fd00:10::11"}
  - {name: w1, role: worker, address: 192.168.10.21, address6: "fd00:11::21",
     machineNetwork: {ipv6: {subnet: "fd00:11::/64", gateway: "fe80::1"}}}
"""
SERVICE = {
    "ipFamilyPolicy": "RequireDualStack",
    "clusterIP": "10.96.0.80",
    "clusterIPs": ["10.96.0.80", "fd00:96::80"],
    "ports": [{"port": 80}],
}
DOWNLOAD = (
    'import socket; assert len(socket.create_connection(("fd00:96::80", 80), 3).makefile("rb").read()) == 1 << 20'
)


@pytest.mark.long
@pytest.mark.needs("ip", "nft", "sysctl")
@pytest.mark.parametrize("settings", [ROUTED, "networking: {flannelBackend: host-gw}"], ids=["routed", "host-gw"])
def test_pods_and_nodes_reach_an_ipv6_service(binaries: Path, tmp_path: Path, settings: str) -> None:
    if os.geteuid():
        unavailable("this test needs root")
    with ExitStack() as stack:
        site = Site(load(tmp_path, merged(TEXT, settings)), tmp_path, binaries, stack)
        for namespace in site.nodes:
            site.connect(namespace)
        site.start_control_plane()
        for namespace, pods in (("m0", "ab"), ("m1", "c")):
            site.join(namespace)
            for pod in pods:
                site.add_pod(namespace, pod)
        assert int(site.run("a", "cat /sys/class/net/eth0/mtu")) == (1430 if settings == ROUTED else 1500)

        rules = site.nodes["m0"].path("/etc/nodebake/guard-policies.nft").read_text()
        site.run("m0", "nft -f -", rules.replace("queue num 100", "drop"))  # the host may lack nft_queue
        check_service(site)
        assert [stray for stray in site.switch.strays() if ":" in stray.to and stray.kind not in HARMLESS] == []
        if settings == ROUTED:
            assert agents_finding(site, "fe80::1") == "None"
            assert agents_finding(site, "fe80::2") == "the gateway fe80::2 does not answer"


def check_service(site: Site) -> None:
    site.create(resource("v1", "Service", "web", spec=SERVICE))
    item = resource("discovery.k8s.io/v1", "EndpointSlice", "web", labels={"kubernetes.io/service-name": "web"})
    endpoints = [{"addresses": [site.pods["a"]], "nodeName": "p1"}]
    site.create(item | {"addressType": "IPv6", "ports": [{"port": 80}], "endpoints": endpoints})
    for client in ("c", "b", "a", "m0", "m1"):
        site.wait(client, python(DOWNLOAD))


def agents_finding(site: Site, gateway: str) -> str:
    """Return what the worker's agent finds when it tries a network with this gateway."""
    machine = site.nodes["m1"]
    config = network.configuration(machine.cluster, machine.node)
    config["ethernets"]["eno1"]["routes"][-1]["via"] = gateway
    imports = "from pathlib import Path; from nodebake.agent.install.networking.ipv6 import System, problem"
    program = python(f"{imports}; print(problem(System(Path.cwd()), {config}))")
    return site.run("m1", f"cd {machine.root}; ln -sfn /proc proc; {program}").strip()


def test_the_builds_api_server_has_both_service_networks(binaries: Path, tmp_path: Path) -> None:
    for name in PROGRAMS:
        (tmp_path / name).symlink_to(binaries / name)
    with ExitStack() as stack:
        server = ApiServer(load(tmp_path, TEXT), tmp_path, stack)
        response = server.apply(resource("v1", "Service", "web", spec=SERVICE))
        assert response.ok, response.text


def test_a_node_has_everything_that_its_files_name(tmp_path: Path) -> None:
    site = load(tmp_path, TEXT)
    node = site.workers[0]
    parts = artifacts.Parts(tmp_path)
    payload = closure.check_payload(parts.payload(site, node), site, node.role, node.arch, parts.images)
    files = artifacts.all_node_files(site, node, artifacts.secrets(tmp_path, site), NOT_BUILT, image=parts.references)
    closure.check_machine(payload, site, node, files)
    assert [file.mode for file in files if file.path == cni.PLUGIN] == [0o755]
