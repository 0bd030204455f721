"""The report's firewall rules agree with the machines' configuration and the agent."""

import re
from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from nodebake.builder.model.cluster import Cluster, Endpoint, Registry
from nodebake.builder.model.settings import Settings
from nodebake.builder.report import firewall, machines
from nodebake.protocol.machine import ports
from tests.support import samples
from tests.support.builder import rendered

OWN_BALANCER = samples.ha(name="own", load_balancer="external", control_plane_endpoint=Endpoint("192.168.10.5", 443))


def includes(cluster: Cluster, end: str, address: IPv4Address) -> bool:
    ranges = [text.split("-") for text in firewall.address_groups(cluster).get(end, [end]) if "/" not in text]
    return any(IPv4Address(bounds[0]) <= address <= IPv4Address(bounds[-1]) for bounds in ranges)


@pytest.mark.parametrize(
    "cluster", [samples.ha(), samples.external_etcd(), samples.balanced(), OWN_BALANCER], ids=lambda item: item.name
)
def test_each_endpoint_in_a_machines_files_is_allowed(cluster: Cluster) -> None:
    rules = [*firewall.inside(cluster), *firewall.outbound(cluster)]
    for node, *_ in machines.by_role(cluster.nodes).values():
        text = "\n".join(rendered.texts(cluster, node).values())
        endpoints = set(re.findall(r"(192\.168\.10\.\d+):(\d+)", text))
        assert endpoints
        for address, number in endpoints:
            assert any(
                rule.port.number == int(number)
                and any(includes(cluster, end, node.address) for end in rule.sources)
                and any(includes(cluster, end, IPv4Address(address)) for end in rule.destinations)
                for rule in rules
            ), f"{node.name} cannot reach {address}:{number}"


def test_report_and_agent_have_the_same_ports() -> None:
    of_agent = {port for port in vars(ports).values() if isinstance(port, ports.Port)}
    cluster = replace(samples.balanced(), monitoring_namespace="monitoring")
    assert {rule.port for rule in firewall.inside(cluster)} == of_agent


def test_no_port_is_opened_without_need() -> None:
    rules = list(firewall.inside(samples.ha(ntp=("time.test",), pod_network="none")))
    assert {rule.port.protocol for rule in rules} == {"TCP"}
    assert {rule.port.number for rule in rules if "workers" in rule.sources} == {6443, 6444}


def test_servers_of_the_cluster_file_are_listed() -> None:
    cluster = samples.ha(
        ntp=("time.test",),
        dns_upstream=("10.0.0.2", "10.0.0.3:5353"),
        registries=(Registry("registry.test:5000", ("http://mirror.test/v2",)),),
        settings=Settings(authentication='{"jwt": [{"issuer": {"url": "https://login.test/realm"}}]}'),
    )
    servers = " ".join(f"{rule.destinations[0]}:{rule.port.number}" for rule in firewall.outbound(cluster))
    assert servers == "time.test:123 10.0.0.2:53 10.0.0.3:5353 mirror.test:80 registry.test:5000 login.test:443"


def test_a_range_has_no_address_of_another_machine() -> None:
    nodes = tuple(samples.node(f"worker-{host}", "worker", host) for host in (24, 21, 22))
    assert firewall.address_groups(samples.ha(nodes=nodes))["workers"] == [
        "192.168.10.21-192.168.10.22",
        "192.168.10.24",
    ]


def test_a_denied_machine_is_in_no_group() -> None:
    nodes = tuple(samples.node(f"control-{host}", "control-plane", host, denied=host == 12) for host in (11, 12, 13))
    assert firewall.address_groups(samples.ha(nodes=nodes))["control planes"] == ["192.168.10.11", "192.168.10.13"]
