"""Rules between the keys of a cluster file, and defaults. Any invalid file must raise a BakeError."""

import json
import re
import sys
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nodebake.builder.clusterfile import schema as clusterfile
from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster, Endpoint, Link, ManifestFile
from nodebake.builder.util.errors import BakeError
from tests.support import samples
from tests.support.builder.cluster_files import NOW, cluster, errors, load, node
from tests.support.builder.progress import by_name
from tests.support.manual import runbook
from tests.support.security.certificates import private_ca

CLUSTERS = Path(validation.__file__).parents[3] / "clusters"
DIGEST = f"sha256:{'0123456789abcdef' * 4}"


# lines for cluster(), line and column of the error, part of the message, part of the remedy
RULES: dict[str, tuple[str, int, int, str, str]] = {
    "name twice": (
        "- {name: p1, role: worker, address: 192.168.10.99}",
        8,
        10,
        "p1 already has the name p1",
        "its own name",
    ),
    "address twice": (
        "- {name: x, role: worker, address: 192.168.10.11}",
        8,
        36,
        "p1 already has the address 192.168.10.11",
        "its own",
    ),
    "serial twice": (
        f"{node('serial: S1')}\n{node('serial: S1').replace('x,', 'z,').replace('.99', '.98')}",
        9,
        59,
        "x already has the serial number S1",
        "its own",
    ),
    "MAC twice": (
        "- {name: x, role: worker, address: 192.168.10.98, mac: 52:54:00:AA:10:11}\n"
        "- {name: z, role: worker, address: 192.168.10.99, mac: 52-54-00-aa-10-11}",
        9,
        56,
        "x already has the MAC address 52:54:00:aa:10:11",
        "its own",
    ),
    "outside of the subnet": (
        "- {name: x, role: worker, address: 192.168.11.5}",
        8,
        36,
        "192.168.11.5 is not a host address in 192.168.10.0/24",
        "192.168.10.1 to",
    ),
    "no way to the control planes": (
        "- {name: x, role: worker, address: 10.9.0.5, machineNetwork: {subnet: 10.9.0.0/24}}",
        8,
        3,
        "x cannot reach p1 at 192.168.10.11: x has no gateway",
        "extra network",
    ),
    "network address": (
        "- {name: x, role: worker, address: 192.168.10.0}",
        8,
        36,
        "192.168.10.0 is not a host address",
        "192.168.10.254",
    ),
    "broadcast address": (
        "- {name: x, role: worker, address: 192.168.10.255}",
        8,
        36,
        "192.168.10.255 is not a host address",
        "192.168",
    ),
    "gateway of its own": (
        node("machineNetwork: {gateway: 10.0.0.1}"),
        8,
        77,
        "the gateway 10.0.0.1 is not in 192.168.10.0/24",
        "on-link: true",
    ),
    "address is the gateway": (
        node("machineNetwork: {gateway: 192.168.10.12}"),
        5,
        44,
        "the gateway already has the address 192.168.10.12",
        "its own",
    ),
    "VIP is a machine's": (
        "kubernetes: {virtualIP: 192.168.10.21}",
        7,
        37,
        "virtualIP already has the address 192.168.10.21",
        "its own",
    ),
    "VIP elsewhere": (
        "kubernetes: {virtualIP: 10.9.9.9}",
        8,
        25,
        "virtualIP 10.9.9.9 is not a host address in 192.168.10.0/24",
        "one of",
    ),
    "a subnet for nobody": (node("machineNetwork: {subnet: 10.9.0.0/31}"), 8, 76, "is too small", "192.168.10.0/24"),
    "overlap of services": (
        "networking: {serviceSubnet: 10.244.8.0/24}",
        8,
        29,
        "10.244.8.0/24 overlaps podSubnet 10.244.0.0/16",
        "set networking.serviceSubnet",
    ),
    "overlap with machines": ("networking: {podSubnet: 192.168.0.0/16}", 2, 26, "overlap", "set networking.podSubnet"),
    "services too wide": (
        "networking: {serviceSubnet: 10.96.0.0/11}",
        8,
        29,
        "from /12 to /28, got 10.96.0.0/11",
        "10.96.0.0/16",
    ),
    "services too small": (
        "networking: {serviceSubnet: 10.96.0.0/29}",
        8,
        29,
        "from /12 to /28, got 10.96.0.0/29",
        "10.96.0.0/16",
    ),
    "pods too wide": ("networking: {podSubnet: 48.0.0.0/4}", 8, 25, "65,536", "/8"),
    "pod network too small": (
        "networking: {podSubnet: 10.4.0.0/23}",
        8,
        25,
        "has 2 networks of /24, but each of the 4 nodes",
        "/22 or wider, or a larger nodeCIDRMaskSize",
    ),
    "too many pods for a node": ("kubelet: {maxPods: 300}", 8, 20, "room for 253 pods", "Lower"),
    "mask for fewer pods": ("networking: {nodeCIDRMaskSize: 26}", 8, 32, "room for 61 pods", "Lower"),
    "endpoint in the pods' network": (
        "kubernetes: {controlPlaneEndpoint: 10.244.0.9}",
        8,
        36,
        "is in podSubnet",
        "outside",
    ),
    "beyond the certificates": (
        "media: {installBy: 2000d}",
        8,
        20,
        "2000 days ahead, but certificates expire after 1096 days",
        "validity",
    ),
    "a date beyond": ("media: {installBy: 2036-01-01}", 8, 20, "expire after 1096 days", "earlier"),
    "leaf beyond the CA": (
        "certificates: {validity: {ca: 100d, leaf: 200d, kubelet: 50d}}",
        8,
        43,
        "validity.leaf is 200 days, but CA certificates expire after 100 days",
        "Make leaf shorter",
    ),
    "kubelet beyond the CA": (
        "certificates: {validity: {ca: 1100d, kubelet: 1200d}}",
        8,
        47,
        "validity.kubelet is 1200 days",
        "Make kubelet shorter",
    ),
    "load balancers unused": (
        "- {name: x, role: load-balancer, address: 192.168.10.9}",
        8,
        19,
        "x has the role load-balancer, which needs kubernetes.loadBalancer: nodes",
        "change the role",
    ),
    "no load balancers": (
        "kubernetes: {loadBalancer: nodes, virtualIP: 192.168.10.9}",
        8,
        28,
        "no machine has the role",
        "two",
    ),
    "no VIP": (
        "- {name: x, role: load-balancer, address: 192.168.10.9}\nkubernetes: {loadBalancer: nodes}",
        9,
        28,
        "needs virtualIP",
        "unused address",
    ),
    "external without an endpoint": (
        "kubernetes: {loadBalancer: external}",
        8,
        28,
        "needs controlPlaneEndpoint",
        "host:6443",
    ),
    "external with a VIP": (
        "kubernetes: {loadBalancer: external, controlPlaneEndpoint: 192.168.10.8, virtualIP: 192.168.10.9}",
        8,
        85,
        "virtualIP has no effect",
        "Remove",
    ),
    "etcd machines while stacked": (
        "- {name: x, role: etcd, address: 192.168.10.9}",
        8,
        19,
        "x has the role etcd, which needs kubernetes.etcd.topology: external",
        "change the role",
    ),
    "no etcd machines": ("kubernetes: {etcd: {topology: external}}", 8, 31, "no machine has the role etcd", "three"),
    "taint twice": (
        node('taints: ["a=1:NoSchedule", "a=2:NoSchedule"]'),
        8,
        78,
        "duplicate taint a=2:NoSchedule",
        "Remove",
    ),
    "labels without a kubelet": (
        "- {name: x, role: etcd, address: 192.168.10.9, labels: {a: b}}\nkubernetes: {etcd: {topology: external}}",
        8,
        48,
        "cannot have labels: machines with the role etcd have no kubelet",
        "Remove",
    ),
    "unknown storage class": (
        node("volumes: [{name: a, path: /srv, size: 1Gi, storageClass: fast}]"),
        8,
        108,
        "the volume a needs a storageClass",
        "storageClasses",
    ),
    "no storage class": (
        node("volumes: [{name: a, path: /srv, size: 1Gi}]"),
        8,
        61,
        "the volume a needs a storageClass",
        "storageClass",
    ),
    "volume's path twice": (
        node("volumes: [{name: a, path: /s, size: 1Gi}, {name: b, path: /s, size: 1Gi}]")
        + "\naddons: {storageClasses: [l]}",
        8,
        109,
        "the path /s",
        "Change",
    ),
    "a volume in another": (
        node("volumes: [{name: a, path: /s, size: 1Gi}, {name: b, path: /s/b, size: 1Gi}]")
        + "\naddons: {storageClasses: [l]}",
        8,
        109,
        "the volume b is inside the volume at /s",
        "its own",
    ),
    "volumes that meet": (
        "- {name: a-b, role: worker, address: 192.168.10.98, volumes: [{name: c, path: /s, size: 1Gi}]}\n"
        "- {name: a, role: worker, address: 192.168.10.99, volumes: [{name: b-c, path: /s, size: 1Gi}]}\n"
        "addons: {storageClasses: [l]}",
        9,
        60,
        "a-b already has the PersistentVolume name a-b-c",
        "its own",
    ),
    "denied but unknown": ("access: {denied: [w2]}", 8, 19, "denied contains w2, but no", "w1."),
    "user twice": (
        "access:\n  machineUsers:" + 2 * f"\n  - {{name: u, sshAuthorizedKeys: [{samples.SSH_KEY}]}}",
        11,
        5,
        "machineUsers contains u twice",
        "Remove",
    ),
    "administrator twice": (
        "access: {clusterAdmins: [alice, bob, alice]}",
        8,
        38,
        "clusterAdmins contains alice twice",
        "Remove",
    ),
    "administrator and machine": (
        "access: {clusterAdmins: [alice, p1]}",
        8,
        33,
        "p1 is both an administrator and a machine",
        "another",
    ),
    "user without a password file": (
        "registries: [{host: r.x, username: u}]",
        8,
        36,
        "username needs passwordFile",
        "Add passwordFile:",
    ),
    "missing CA": (
        "registries: [{host: r.x, ca: ca.pem}]",
        8,
        30,
        "cannot read ca.pem: there is no such file",
        "relative to this file",
    ),
    "CA that is none": ("registries: [{host: r.x, ca: c.yaml}]", 8, 30, "cannot read a certificate", "PEM"),
    "missing objects": ("extraObjects: [a.yaml]", 8, 16, "cannot read a.yaml", "relative"),
    "a device": ("extraObjects: [/dev/null]", 8, 16, "not a regular file", "path of a readable file"),
    "missing archive": ("images: [./app.tar]", 8, 10, "cannot read ./app.tar", "relative"),
    "image without tag": ("images: [nginx]", 8, 10, "neither an existing archive nor a reference", "NAME:latest"),
    "image with a capital": ("images: [Team/app:1]", 8, 10, "not a valid image name", "team/app"),
    "chart in Helm's spelling": ("images: [oci://r.x/a:1+b]", 8, 10, "Helm's spelling", "Write r.x/a:1_b"),
    "image that containerd refuses": ("images: [r.x/a..b:1]", 8, 10, "not a valid image name", "team/app"),
    "image for an unknown pool": (f"images: [{{pools: [gpu], image: r.x/a@{DIGEST}}}]", 8, 19, "no pool with", "pools"),
    "image with a short digest": ('images: ["r.x/a@sha256:12"]', 8, 10, "nor a reference with a tag", "sha256"),
    "pool beyond its subnet": (
        "pools:\n- {name: v, role: worker, count: 100, firstAddress: 192.168.10.200}",
        9,
        53,
        "v needs 100 addresses, but 192.168.10.0/24 has only 55 from 192.168.10.200 on",
        "widen",
    ),
    "pool over a node": (
        "pools:\n- {name: v, role: worker, count: 9, firstAddress: 192.168.10.5}",
        9,
        51,
        "p1 already has the address 192.168.10.11",
        "own",
    ),
    "pool's MACs": (
        "pools:\n- {name: v, role: worker, count: 2, firstAddress: 192.168.10.99, macs: ['52:54:00:00:00:01']}",
        9,
        72,
        "2 machines, but 1 macs",
        "List 2",
    ),
    "pool's name": (
        f"pools:\n- {{name: {'v' * 62}, role: worker, count: 2, firstAddress: 192.168.10.99}}",
        9,
        10,
        "63",
        "Shorten",
    ),
}


SERVED = "subnet: 192.168.10.0/24, interface: eno1"
ROUTED = f"{SERVED}, gateway: 192.168.10.1"
NAMED = f"{ROUTED}, nameservers: [10.9.0.2]"
BALANCER = "- {name: x, role: load-balancer, address: 192.168.10.9}"
ELSEWHERE = "role: worker, address: 10.9.0.5, machineNetwork: {subnet: 10.9.0.0/24}"
SITE = "extraNetworks: [{subnet: 192.168.10.0/24, address: 192.168.10.99}]"

# keys of machineNetwork, lines for cluster(), place of the error, part of the message, part of the remedy
OUT_OF_REACH: dict[str, tuple[str, str, tuple[int, int], str, str]] = {
    "load balancer by name": (
        SERVED,
        "kubernetes: {loadBalancer: external, controlPlaneEndpoint: api.example.internal}",
        (8, 60),
        "w1 cannot reach the controlPlaneEndpoint api.example.internal: w1 has no nameservers",
        "Add nameservers:",
    ),
    "load balancer in another network": (
        SERVED,
        "kubernetes: {loadBalancer: external, controlPlaneEndpoint: 10.9.0.2}",
        (8, 60),
        "w1 cannot reach the controlPlaneEndpoint 10.9.0.2: w1 has no gateway",
        "an address in 192.168.10.0/24",
    ),
    "time server by name": (f"{SERVED}, ntp: [192.168.10.2, ntp.x]", "", (2, 80), "time server ntp.x", "an address"),
    "time server elsewhere": (f"{SERVED}, ntp: [10.9.0.2]", "", (2, 66), "cannot reach the time server", "a gateway"),
    "time server in the cluster": (
        f"{ROUTED}, ntp: [10.96.0.9]",
        "",
        (2, 89),
        "which the cluster routes itself",
        "outside",
    ),
    "payload server by name": (
        SERVED,
        "media: {type: thin, payloadServer: https://files.example.internal/nodebake}",
        (8, 36),
        "cannot reach the payload server files.example.internal",
        "nameservers:",
    ),
    "payload server elsewhere": (
        SERVED,
        node("media: {type: thin}") + "\nmedia: {payloadServer: http://10.9.0.2:8080}",
        (9, 24),
        "x cannot reach the payload server 10.9.0.2: x has no gateway",
        "gateway",
    ),
    "name server elsewhere": (
        f"{SERVED}, nameservers: [10.9.0.2]",
        "",
        (2, 74),
        "cannot reach the DNS server",
        "gateway",
    ),
    "name server of one machine": (
        SERVED,
        node("machineNetwork: {nameservers: [192.168.10.2, 10.9.0.2]}"),
        (8, 96),
        "x cannot reach the DNS server 10.9.0.2: x has no gateway",
        "gateway",
    ),
    "one machine without a name server": (
        f"{NAMED}, ntp: [ntp.example.internal]",
        node("machineNetwork: {nameservers: []}"),
        (2, 114),
        "x has no nameservers",
        "nameservers",
    ),
    "name server in the cluster": (
        f"{ROUTED}, nameservers: [10.96.0.10]",
        "",
        (2, 97),
        "the DNS server 10.96.0.10 is in serviceSubnet 10.96.0.0/16",
        "set networking.serviceSubnet",
    ),
    "name server at the broadcast address": (
        f"{SERVED}, nameservers: [192.168.10.255]",
        "",
        (2, 74),
        "network or broadcast address",
        "192.168.10.1 to",
    ),
    "DNS upstream in the Services' network": (
        ROUTED,
        "networking: {dnsUpstream: [192.168.10.2, '10.96.0.10:53']}",
        (8, 42),
        "CoreDNS would forward to itself",
        "set networking.serviceSubnet",
    ),
    "DNS upstream in the pods' network": (
        ROUTED,
        "networking: {dnsUpstream: [10.244.0.5]}",
        (8, 28),
        "podSubnet",
        "outside",
    ),
    "DNS upstream elsewhere": (
        SERVED,
        "networking: {dnsUpstream: [10.9.0.2]}",
        (8, 28),
        "cannot reach the dnsUpstream 10.9.0.2",
        "gateway",
    ),
    "load balancers of the cluster": (
        ROUTED,
        f"- {{name: x, {ELSEWHERE}, {SITE}}}\n"
        "- {name: b, role: load-balancer, address: 10.8.0.9,"
        " machineNetwork: {subnet: 10.8.0.0/24, gateway: 10.8.0.1}}\n"
        "kubernetes: {loadBalancer: nodes, virtualIP: 10.8.0.8}",
        (8, 3),
        "x cannot reach b at 10.8.0.9: x has no gateway",
        "gateway",
    ),
    "pods of another worker": (
        ROUTED,
        f"- {{name: x, {ELSEWHERE}, {SITE}}}\n"
        "- {name: z, role: worker, address: 10.8.0.9, machineNetwork: {subnet: 10.8.0.0/24, gateway: 10.8.0.1}}",
        (8, 3),
        "x cannot reach z at 10.8.0.9: x has no gateway",
        "gateway",
    ),
    "etcd members of each other": (
        ROUTED,
        "- {name: e1, role: etcd, address: 10.8.0.9, machineNetwork: {subnet: 10.8.0.0/24},"
        " extraNetworks: [{subnet: 192.168.10.0/24, address: 192.168.10.91}]}\n"
        "- {name: e2, role: etcd, address: 10.9.0.9, machineNetwork: {subnet: 10.9.0.0/24, gateway: 10.9.0.1}}\n"
        "- {name: e3, role: etcd, address: 10.9.0.8, machineNetwork: {subnet: 10.9.0.0/24, gateway: 10.9.0.1}}\n"
        "kubernetes: {etcd: {topology: external}}",
        (8, 3),
        "e1 cannot reach e2 at 10.9.0.9: e1 has no gateway",
        "gateway",
    ),
}


@pytest.mark.parametrize("name", OUT_OF_REACH)
def test_unreachable_servers_and_machines_are_errors(name: str, tmp_path: Path) -> None:
    network, lines, place, problem, remedy = OUT_OF_REACH[name]
    line, column, message, advice = errors(tmp_path, cluster(lines, network=network))[0]
    assert (line, column) == place, message
    assert problem in message
    assert remedy in advice


@pytest.mark.parametrize(
    ("network", "lines"),
    [
        (f"{SERVED}, ntp: [192.168.10.2], nameservers: [192.168.10.3]", "networking: {dnsUpstream: [192.168.10.3]}"),
        (f"{NAMED}, ntp: [ntp.x, 10.9.0.2]", "kubernetes: {loadBalancer: external, controlPlaneEndpoint: api.x}"),
        (SERVED, "kubernetes: {loadBalancer: external, controlPlaneEndpoint: 192.168.10.11}"),
        (SERVED, "kubernetes: {controlPlaneEndpoint: api.x}"),  # used only by clients outside the cluster
        (SERVED, "media: {payloadServer: http://www.x}"),  # no machine has thin media
        (
            SERVED,
            f"{BALANCER}\nkubernetes: {{loadBalancer: nodes, virtualIP: 192.168.10.8, controlPlaneEndpoint: api.x}}",
        ),
        (
            ROUTED,
            "- {name: x, role: worker, address: 10.9.0.5, machineNetwork: {subnet: 10.9.0.0/24, gateway: 10.9.0.1}}",
        ),
        (
            SERVED,
            "networking: {podNetwork: none}\nregistries: [{host: docker.io, mirrors: ['http://192.168.10.2:5000']}]",
        ),
        (SERVED, "registries: [{host: '10.96.7.7:5000'}]"),  # this registry runs in the cluster
        (  # without flannel, the operator's own pod network may connect the workers
            ROUTED,
            f"networking: {{podNetwork: none}}\n- {{name: x, {ELSEWHERE}, {SITE}}}\n"
            "- {name: z, role: worker, address: 10.8.0.9, machineNetwork: {subnet: 10.8.0.0/24, gateway: 10.8.0.1}}",
        ),
    ],
)
def test_reachable_servers_are_accepted(network: str, lines: str, tmp_path: Path) -> None:
    nodes = "\n".join(sorted(lines.split("\n"), key=lambda line: not line.startswith("- ")))
    warnings = load(tmp_path, cluster(nodes, network=network)).warnings
    assert not [text for _, text, _ in warnings if "c.yaml:" in text and "no time server" not in text]


@pytest.mark.parametrize(
    ("network", "lines", "warning"),
    [
        (SERVED, "registries: [{host: r.x}]", "c.yaml:8:21: p1 cannot reach the registry r.x: p1 has no nameservers"),
        (SERVED, "registries: [{host: 10.9.0.2}]", "8:21: p1 cannot reach the registry 10.9.0.2: p1 has no gateway"),
        (f"{SERVED}, ntp: [192.168.10.21]", "", "c.yaml:2:66: the time server 192.168.10.21 is w1 of this cluster"),
        (
            SERVED,
            node("machineNetwork: {gateway: 192.168.10.1}") + "\nnetworking: {dnsUpstream: [10.9.0.2]}",
            "c.yaml:9:28: p1 cannot reach the dnsUpstream 10.9.0.2: p1 has no gateway",
        ),
    ],
)
def test_servers_that_may_be_unreachable_are_warnings(network: str, lines: str, warning: str, tmp_path: Path) -> None:
    assert any(warning in text for _, text, _ in load(tmp_path, cluster(lines, network=network)).warnings)


@pytest.mark.parametrize("name", RULES)
def test_rules_between_keys(name: str, tmp_path: Path) -> None:
    lines, line, column, problem, remedy = RULES[name]
    ((*place, message, advice),) = errors(tmp_path, cluster(lines))
    assert place == [line, column], message
    assert problem in message
    assert remedy in advice


@pytest.mark.parametrize("planes", [2, 4, 6])
def test_an_even_number_of_etcd_members_is_a_warning(planes: int, tmp_path: Path) -> None:
    warnings = load(tmp_path, cluster(planes=planes)).warnings
    assert (
        f"{planes} etcd members tolerate no more failures than {planes - 1}: use an odd number"
        in by_name(warnings)["low-redundancy:even-etcd"]
    )


def test_there_are_at_most_seven_etcd_members(tmp_path: Path) -> None:
    ((line, _, message, remedy),) = errors(tmp_path, cluster(planes=9))
    assert line == 12 and "9 etcd members are too many: each write waits for 5" in message
    assert remedy == "Use 1, 3, 5 or 7 members."


def test_machines_in_several_networks_reach_each_other(tmp_path: Path) -> None:
    """Both sides need a gateway. With host-gw, several networks are an error."""
    far = "- {name: x, role: worker, address: 10.9.0.5, machineNetwork: {subnet: 10.9.0.0/24, gateway: 10.9.0.1}}"
    cut_off = errors(tmp_path, cluster(far))
    assert [(line, message) for line, _, message, _ in cut_off] == [
        (line, f"{name} cannot reach x at 10.9.0.5: {name} has no gateway")
        for line, name in enumerate(("p1", "p2", "p3", "w1"), 4)
    ]
    routed = "subnet: 192.168.10.0/24, interface: eno1, gateway: 192.168.10.1"
    assert load(tmp_path, cluster(far, network=routed)).nodes[-1].name == "x"
    ((line, _, message, remedy),) = errors(
        tmp_path, cluster(far, "networking: {flannelBackend: host-gw}", network=routed)
    )
    assert (line, remedy) == (9, "Write flannelBackend: vxlan.")
    assert "they are in 2" in message


def test_short_lived_cas_need_no_setting_for_kubelets(tmp_path: Path) -> None:
    """Nodebake 0.5 accepted this, because its kubelets' certificates lasted a year."""
    assert load(tmp_path, cluster("certificates: {validity: {ca: 400d, leaf: 200d}}")).validity.ca.days == 400


def test_install_by_may_be_in_the_past(tmp_path: Path) -> None:
    """Running machines are still verified and renewed."""
    assert load(tmp_path, cluster("media: {installBy: 2020-01-01}")).install_by == datetime(
        2020, 1, 1, 23, 59, 59, tzinfo=UTC
    )


def test_machines_need_a_network_card_a_subnet_and_a_control_plane(tmp_path: Path) -> None:
    card = errors(
        tmp_path, cluster("operatingSystem: {type: none}", planes=1, workers=0, network="subnet: 192.168.10.0/24")
    )
    assert [(line, column) for line, column, *_ in card] == [(4, 3)]
    assert "p1 does not specify which network interface" in card[0][2]
    assert "mac" in card[0][3]
    assert "e*" in card[0][3]
    subnet = errors(tmp_path, cluster(planes=1, workers=0, network="interface: eno1"))
    assert "p1 has no subnet" in subnet[0][2]
    ((_, _, message, _),) = errors(tmp_path, cluster(planes=0))
    assert "no machine has the role control-plane" in message
    assert errors(tmp_path, "apiVersion: nodebake/v1\nname: c\n")[0][2] == "the cluster has no machines"


def test_schema_errors_come_first(tmp_path: Path) -> None:
    """Rules between keys are checked only when there is no schema error. Both kinds have the order of the file."""
    schema = (
        "- {name: x_, role: worker, address: 192.168.10.98}",
        "kubernetes: {etcd: {topology: stakced}}",
        "kubelet: {maxPods: 1.10}",
        "instalBy: 90d",
    )
    rules = (
        "- {name: x, role: worker, address: 192.168.11.99}",
        "media: {installBy: 2099-01-01}",
        "access: {clusterAdmins: [a, a]}",
    )
    assert [line for line, *_ in errors(tmp_path, cluster(*schema, *rules[1:]))] == [8, 9, 10, 11]
    assert [line for line, *_ in errors(tmp_path, cluster(*rules))] == [8, 9, 10]


def test_one_mistake_is_one_error(tmp_path: Path) -> None:
    """A machine without a valid network does not also make the number of etcd members even, for example."""
    text = cluster("access: {denied: [p3]}").replace(
        "192.168.10.13}", "192.168.10.13, machineNetwork: {subnet: 10.0.0.0/32}}"
    )
    assert len(errors(tmp_path, text)) == 1


def test_overlapping_pools_are_one_error(tmp_path: Path) -> None:
    pools = [f"- {{name: v{i}, role: worker, count: 50, firstAddress: 192.168.10.100}}" for i in range(2)]
    assert len(errors(tmp_path, cluster("pools:", *pools))) == 1


@pytest.mark.parametrize(("workers", "refused"), [(5000, False), (5001, True)])
def test_more_than_5000_workers_are_refused(workers: int, refused: bool, tmp_path: Path) -> None:
    text = (CLUSTERS / "large.yaml").read_text()
    first = 4000
    rest = workers - 4000
    text = text.replace("count: 5000", f"count: {first}")
    text += f"  - {{name: more, role: worker, count: {rest}, firstAddress: 172.16.100.1}}\n"
    if refused:
        ((line, _, message, remedy),) = errors(tmp_path, text)
        assert (line, remedy) == (19, "Split them into several clusters.")
        assert "5001 machines run workloads, but Kubernetes is tested with 5000" in message
    else:
        assert len(load(tmp_path, text).workers) == workers


def test_far_too_many_machines_are_refused_before_they_are_listed(tmp_path: Path) -> None:
    ((_, _, message, _),) = errors(tmp_path, cluster("pools:", *[
        f"- {{name: v{i}, role: worker, count: 5000, firstAddress: 192.168.10.100}}" for i in range(3)]))  # fmt: skip
    assert "15004 machines" in message
    ((_, _, message, _),) = errors(
        tmp_path, cluster("pools: [{name: v, role: worker, count: 999999999, firstAddress: 192.168.10.100}]")
    )
    assert "count must be at most 5000, got 999999999" in message


def test_the_work_grows_with_the_machines_and_not_with_their_square(tmp_path: Path) -> None:
    """Each machine is a separate entry with its own name server."""

    def calls(workers: int) -> int:
        entries = [
            f"- {{name: x{i}, role: worker, address: 10.0.{i // 250}.{i % 250 + 2},"
            " machineNetwork: {nameservers: [10.0.9.9]}}"
            for i in range(workers)
        ]
        text = cluster(*entries, "networking: {podSubnet: 10.128.0.0/11}", planes=0, workers=0, network=network)
        text = text.replace("role: worker", "role: control-plane", 1)
        count = 0

        def counted(frame: FrameType, event: str, argument: object) -> None:
            nonlocal count
            count += event == "call"

        sys.setprofile(counted)
        try:
            load(tmp_path, text)
        finally:
            sys.setprofile(None)
        return count

    network = "subnet: 10.0.0.0/16, interface: eno1"
    calls(1)  # imports and caches
    assert calls(400) < 2.2 * calls(200)


@pytest.mark.parametrize("name", ["ha", "external-etcd", "single", "large"])
def test_the_sample_files_are_valid(name: str) -> None:
    assert validation.load(CLUSTERS / f"{name}.yaml", now=NOW).name == name


def test_the_cluster_files_of_the_lab_are_valid(tmp_path: Path) -> None:
    for name in ("busybox.tar", "migrate.tar", "postgresql.tar", "objects.yaml", "values.yaml"):
        (tmp_path / name).touch()
    (tmp_path / "web").mkdir()
    (tmp_path / "web/Chart.yaml").write_text("{apiVersion: v2, name: web, version: 1.0.0}\n")
    for unit in ("mnt-backups.mount", "srv-disk.mount", "srv-volumes.mount"):
        (tmp_path / unit).write_text("[Install]\nWantedBy=local-fs.target\n")
    for file in (CLUSTERS.parents[1] / "tests/lab/clusters").iterdir():
        assert load(tmp_path, file.read_text()).name == file.stem


def test_ha_has_the_same_machines_as_the_sample_of_the_tests() -> None:
    loaded = validation.load(CLUSTERS / "ha.yaml", now=NOW)
    sample = samples.ha()
    assert loaded.nodes == sample.nodes
    assert (loaded.pod_subnet, loaded.service_subnet) == (sample.pod_subnet, sample.service_subnet)
    assert loaded.install_by == timedelta(days=90)


def test_the_machines_of_the_other_sample_files() -> None:
    external = validation.load(CLUSTERS / "external-etcd.yaml", now=NOW)
    assert [
        len(group) for group in (external.etcd_members, external.control_planes, external.with_role("load-balancer"))
    ] == [
        3,
        2,
        2,
    ]
    worker = external.workers[0]
    assert worker.network.links == (Link("eno1"), Link("eno2"))
    assert worker.network.virtual_devices == ["vlan20", "bond0"]
    assert worker.volumes[0].storage_class == "local-nvme"
    assert external.control_plane_endpoint == Endpoint("api.example.internal")
    single = validation.load(CLUSTERS / "single.yaml", now=NOW)
    assert single.nodes[0].taints == ()
    assert single.nodes[0].runs_etcd
    large = validation.load(CLUSTERS / "large.yaml", now=NOW)
    assert (len(large.control_planes), len(large.workers), large.nodes[-1].name) == (5, 5000, "worker-5000")
    assert large.nodes[-1].address == IPv4Address("172.16.27.136")
    assert {node.media for node in large.nodes} == {"thin"}
    warnings = "\n".join(map(str, large.warnings))
    assert all(
        part in warnings for part in ("500,500 pods", "150,000", "300,000", "flannel on 5005 nodes", "83,500 events")
    )


def test_warnings(tmp_path: Path) -> None:
    def warnings(*lines: str, **sizes: int) -> tuple[str, ...]:
        loaded = load(tmp_path, cluster(*lines, network=f"{SERVED}, ntp: [192.168.10.2]", **sizes))
        return tuple(map(str, loaded.warnings))

    assert warnings() == ()
    assert "one etcd member: the cluster fails" in warnings(planes=1)[0]
    assert "maxPods is 101" in warnings("kubelet: {maxPods: 101}")[0]
    assert warnings("networking: {podNetwork: none}", "addons: {coreDNS: false}") == (), "the operator's choice"


def test_a_missing_time_server_is_a_warning(tmp_path: Path) -> None:
    (warning,) = (text for _, text, _ in load(tmp_path, cluster()).warnings if "time server" in text)
    assert warning.startswith(f"{tmp_path}/c.yaml:2:17: no time server")
    assert "but not with real time. Add ntp:" in warning
    alone = load(tmp_path, cluster(planes=1, workers=0))
    assert not any("time server" in text for _, text, _ in alone.warnings), "a single machine needs none"


def test_network_settings_of_a_node_take_precedence(tmp_path: Path) -> None:
    shared = "subnet: 192.168.10.0/24, gateway: 192.168.10.1, nameservers: [192.168.10.2], mtu: 9000"
    loaded = load(tmp_path, cluster(
        node('mac: "52:54:00:00:00:AA", machineNetwork: {mtu: 1500, nameservers: []}'),
        "- {name: z, role: worker, address: 10.9.0.5, machineNetwork: {subnet: 10.9.0.0/24},"
        " extraNetworks: [{subnet: 192.168.10.0/24, address: 192.168.10.205}]}",
        network=shared,
    ))  # fmt: skip
    first = loaded.nodes[0].network
    with_mac = loaded.nodes[-2].network
    elsewhere = loaded.nodes[-1].network
    assert (first.links, first.mtu) == ((Link("auto"),), 9000)
    assert first.gateway == IPv4Address("192.168.10.1")
    assert (with_mac.links, with_mac.mtu) == ((Link("nic0", "52:54:00:00:00:aa"),), 1500)
    assert with_mac.nameservers == ()
    assert loaded.nodes[-1].interface_addresses == tuple(map(samples.address, ("10.9.0.5/24", "192.168.10.205/24")))
    assert elsewhere.gateway is None  # the shared gateway is in the shared subnet


def test_taints_denied_and_labels(tmp_path: Path) -> None:
    loaded = load(tmp_path, cluster(
        node("taints: [dedicated=db:NoExecute, plain:NoSchedule], labels: {b: '1', a: '2'}"),
        "pools: [{name: v, role: worker, count: 3, firstAddress: 192.168.10.100, serials: [A, B, C]}]",
        "access: {denied: [w1, v-2]}",
    ))  # fmt: skip
    by_name = {node.name: node for node in loaded.nodes}
    assert by_name["p1"].taints == (validation.CONTROL_PLANE_TAINT,)
    assert by_name["x"].taints == ("dedicated=db:NoExecute", "plain=:NoSchedule")
    assert by_name["x"].labels == (("a", "2"), ("b", "1"))
    assert [name for name, node in by_name.items() if node.denied] == ["w1", "v-2"]
    assert [by_name[f"v-{i}"].serial for i in (1, 2, 3)] == ["A", "B", "C"]


def test_files_beside_the_cluster_file(tmp_path: Path) -> None:
    (tmp_path / "app.tar").write_bytes(b"x")
    (tmp_path / "pods.yaml").write_text("kind: Pod\n")
    ca, _ = private_ca(tmp_path, "r.x")
    (tmp_path / "password").write_text("secret\n")
    reference = f"registry.example:5000/team/app:1.0@{DIGEST}"
    loaded = load(tmp_path, cluster(
        f'images: [app.tar, "{reference}"]',
        "extraObjects: [./pods.yaml]",
        "registries: [{host: r.x, mirrors: ['https://R.x/v2/p'], ca: ca.pem, "
        "username: u, passwordFile: password, machinesPull: all}]",
    ))  # fmt: skip
    assert loaded.images == (str(tmp_path / "app.tar"), reference)
    assert loaded.extra_objects == (ManifestFile(tmp_path / "pods.yaml"),)
    assert (loaded.registries[0].ca, loaded.registries[0].password_file) == (ca.read_text(), tmp_path / "password")
    (tmp_path / "password").write_text("\nsecret\n")
    assert (
        "first line"
        in errors(
            tmp_path, cluster("registries: [{host: r.x, username: u, passwordFile: password, machinesPull: all}]")
        )[0][2]
    )


@pytest.mark.parametrize(
    ("mirror", "others", "problem"),
    [
        ("https://m.x", "", "the password for r.x to the mirror m.x too"),
        ("https://m.x", ", {host: m.x}", "the password for r.x to the mirror m.x too"),
        (
            "https://m.x",
            ", {host: m.x, username: other, passwordFile: password, machinesPull: all}",
            "the password for r.x to the mirror",
        ),
        (
            "https://m.x:5000",
            ", {host: m.x, username: u, passwordFile: password, machinesPull: all}",
            "the mirror m.x:5000 too",
        ),
        ("https://m.x", ", {host: m.x, username: u, passwordFile: password, machinesPull: all}", ""),
        (
            "HTTP://m.x",
            ", {host: m.x, username: u, passwordFile: password, machinesPull: all}",
            "r.x unencrypted to http://m.x",
        ),
    ],
)
def test_a_registrys_password_goes_to_no_other_host(mirror: str, others: str, problem: str, tmp_path: Path) -> None:
    """Unless the cluster file gives that host the same password."""
    (tmp_path / "password").write_text("secret\n")
    registry = f"{{host: r.x, mirrors: ['{mirror}'], username: u, passwordFile: password, machinesPull: all}}"
    text = cluster(f"registries: [{registry}{others}]")
    if not problem:
        load(tmp_path, text)
        return
    [(_, _, message, _)] = errors(tmp_path, text)
    assert problem in message


def test_a_node_is_found_by_name() -> None:
    ha = samples.ha()
    assert ha.node("worker-2").address == IPv4Address("192.168.10.22")
    with pytest.raises(BakeError) as caught:
        ha.node("worker-9")
    assert "no node worker-9" in caught.value.problem
    assert caught.value.remedy is not None
    assert caught.value.remedy.startswith("Did you mean worker-")
    assert "control-1 to control-3, worker-1 to worker-3" in caught.value.remedy


def test_the_schema_for_editors() -> None:
    schema = clusterfile.json_schema()
    text = json.dumps(schema)
    assert '"null"' not in text
    assert {"podSubnet", "serviceSubnet"} <= set(schema["$defs"]["Networking"]["properties"])
    assert schema["required"] == ["apiVersion", "name"]
    assert schema["$defs"]["Kubernetes"]["properties"]["virtualIP"]["format"] == "ipv4"

    def properties(part: Any) -> list[dict[str, Any]]:
        if isinstance(part, list):
            return [entry for item in part for entry in properties(item)]
        if not isinstance(part, dict):
            return []
        direct = list(part["properties"].values()) if "properties" in part else []
        return direct + [entry for item in part.values() for entry in properties(item)]

    entries = properties(schema)
    assert len(entries) > 60
    assert all(entry.get("description") for entry in entries)


VALID = cluster("pools: [{name: v, role: worker, count: 3, firstAddress: 192.168.10.100}]", "media: {installBy: 90d}")
PIECES = st.sampled_from(
    [
        "no",
        "0644",
        "12:34:56",
        "1.10",
        "2027-02-01",
        "~",
        "''",
        "[]",
        "{}",
        "- ",
        ": ",
        "\n",
        "  ",
        "*a",
        "&a ",
        "!!x ",
        "<<: ",
        "\t",
        "#",
        '"',
        "'",
        "{a: {b: [c]}}",
        "999999999999999999999",
        "-1",
        "fe80::1",
        "\u202e",
        "%",
        "|",
        ">",
        "? ",
        "\x00",
        "nodes",
        "name: ",
        "10.0.0.0/0",
        "255.255.255.255",
        "0.0.0.0/0",
        "/",
        "@",
        "`",
    ]
)


def check_load(file: Path, data: bytes) -> None:
    file.write_bytes(data)
    try:
        assert isinstance(validation.load(file, now=NOW), Cluster)
    except BakeError as error:
        assert str(error)


@settings(max_examples=150)
@given(data=st.one_of(st.binary(max_size=60), st.text(max_size=80).map(lambda text: text.encode("utf-8", "replace"))))
def test_any_bytes_are_a_cluster_or_a_bake_error(data: bytes, tmp_path: Path) -> None:
    check_load(tmp_path / "c.yaml", data)


@pytest.mark.slow
@settings(max_examples=250)
@given(at=st.integers(0, len(VALID)), cut=st.integers(0, 12), piece=PIECES)
def test_a_damaged_cluster_file_is_a_cluster_or_a_bake_error(at: int, cut: int, piece: str, tmp_path: Path) -> None:
    check_load(tmp_path / "c.yaml", (VALID[:at] + piece + VALID[at + cut :]).encode())


VALUES = st.recursive(
    st.one_of(PIECES, st.integers(-(10**6), 10**6), st.booleans(), st.text(max_size=12), st.just(DIGEST)),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(st.text(max_size=6), inner, max_size=3)),
    max_leaves=6,
)


PATHS = [path for path, _ in clusterfile._keys(clusterfile.ClusterFile, ())]


@pytest.mark.slow
@settings(max_examples=250)
@given(values=st.dictionaries(st.sampled_from(PATHS), VALUES, max_size=6))
def test_any_values_under_known_keys(values: dict[tuple[str, ...], Any], tmp_path: Path) -> None:
    document = {"apiVersion": clusterfile.API_VERSION, "name": "c"}
    for path, value in values.items():
        nested = value
        for key in reversed(path):
            nested = {key: nested}
        document |= nested
    check_load(tmp_path / "c.yaml", json.dumps(document).encode())


def test_the_reference_names_every_key() -> None:
    reference = runbook.page("cluster-file")
    schema = clusterfile.json_schema()
    shapes = [schema, *schema["$defs"].values()]
    keys = {key for shape in shapes for key in shape.get("properties", {})}
    assert {key for key in keys if not re.search(rf"\b{key}\b", reference)} == set()


@pytest.mark.parametrize(
    "document",
    [CLUSTERS.parents[1] / "README.md", *(runbook.DOCS / f"{name}.md" for name in ("cluster-file", "install"))],
    ids=["project", "clusters", "install"],
)
def test_cluster_files_in_the_documentation_are_valid(document: Path, tmp_path: Path) -> None:
    examples = [
        text
        for text in re.findall(r"```yaml\n(.*?)```", document.read_text(), re.DOTALL)
        if clusterfile.API_VERSION in text
    ]
    assert examples
    for text in examples:
        file = tmp_path / "example.yaml"
        file.write_text(text)
        assert validation.load(file, now=NOW).nodes


def pool_without(names: str) -> str:
    return cluster(
        "pools:",
        f"- removed: [{names}]",
        "  name: v",
        "  role: worker",
        "  count: 3",
        "  firstAddress: 192.168.10.100",
        "  serials: [A, B, C]",
        "  extraNetworks: [{subnet: 10.30.0.0/24, firstAddress: 10.30.0.1, interface: storage0}]",
    )


@pytest.mark.parametrize("name", ["v-1", "v-2", "v-3"])
def test_removing_a_machine_from_a_pool_changes_no_other_machine(tmp_path: Path, name: str) -> None:
    others = tuple(machine for machine in load(tmp_path, pool_without("")).nodes if machine.name != name)
    assert load(tmp_path, pool_without(name)).nodes == others
    [(*_, problem, remedy)] = errors(tmp_path, f"{pool_without(name)}access: {{denied: [{name}]}}\n")
    assert f"denied contains {name}" in problem
    assert f"Take {name} out of denied" in remedy


@pytest.mark.parametrize(("names", "column"), [("v-4", 13), ("w1", 13), ("v-1, v-1", 18), ("v-1, v-2, v-3", 12)])
def test_only_some_machines_of_the_pool_can_be_removed(tmp_path: Path, names: str, column: int) -> None:
    [error] = errors(tmp_path, pool_without(names))
    assert error[:2] == (9, column) and error[2].startswith("cannot remove")


def test_editors_offer_durations_that_the_cluster_file_accepts() -> None:
    shapes = clusterfile.json_schema()["$defs"]
    keys = {"ClusterMedia": "installBy", "Etcd": "backupInterval", "ValidityEntry": "leaf"}
    for name, key in keys.items():
        section = getattr(clusterfile, name)
        assert section.model_validate({key: shapes[name]["properties"][key]["default"]}) == section()
