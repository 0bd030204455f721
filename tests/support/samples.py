"""Small sample clusters as Python objects, for tests that need no cluster file."""

from dataclasses import replace
from datetime import timedelta
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any

from nodebake.builder.model.cluster import Address, AddressRange, Cluster, Link, Network, Node, Role, User
from nodebake.builder.model.lifetimes import Lifetimes

SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ8kC8m7kqD5l0R0vV5mS2x7n0m8Q3Zr1n2b3c4d5e6f admin@host"


def address(text: str) -> Address:
    """Parse an address with its prefix length, such as "192.168.10.21/24"."""
    interface = IPv4Interface(text)
    return Address(interface.ip, interface.network)


def node(name: str, role: Role, host: int, **changes: Any) -> Node:
    """Return a machine with the address 192.168.10.<host>/24, a card matched by MAC address, and no default route."""
    network = Network(
        links=(Link("nic0", f"52:54:00:00:10:{host:02x}"),),
        addresses=(address(f"192.168.10.{host}/24"),),
    )
    taints = ("node-role.kubernetes.io/control-plane=:NoSchedule",) if role == "control-plane" else ()
    machine = Node(name=name, role=role, arch="amd64", network=network, taints=taints, runs_etcd=role == "etcd")
    return machine._replace(**changes)


def ha(**changes: Any) -> Cluster:
    """Return a cluster with three control planes that run etcd, and three workers with local load balancers."""
    planes = [node(f"control-{i}", "control-plane", 10 + i, runs_etcd=True) for i in (1, 2, 3)]
    workers = [node(f"worker-{i}", "worker", 20 + i) for i in (1, 2, 3)]
    cluster = Cluster(
        name="ha",
        file=Path("/nonexistent/ha.yaml"),
        nodes=(*planes, *workers),
        pod_subnet=IPv4Network("10.244.0.0/16"),
        service_subnet=IPv4Network("10.96.0.0/16"),
        dns_domain="cluster.local",
        dns_upstream=(),
        ntp=(),
        payload_server=None,
        pod_network="flannel",
        flannel_backend="vxlan",
        node_cidr_mask=24,
        max_pods=100,
        scale=100,
        etcd="stacked",
        load_balancer="local",
        vip=None,
        control_plane_endpoint=None,
        cert_sans=(),
        key_type="ecdsa-p256",
        validity=Lifetimes(),
        install_by=timedelta(days=90),
        approval="inventory",
        swap="refuse",
        bake_ssh_host_keys=False,
        users=(User("admin", (SSH_KEY,)),),
        admins=("admin",),
        packages="current",
        debian_mirror=None,
        debian_security_mirror=None,
        images=(),
        registries=(),
        storage_classes=(),
        network_policy=False,
        metrics=False,
        local_storage=None,
        service_addresses=(),
        ingress=False,
        extra_objects=(),
        warnings=(),
    )
    return replace(cluster, **changes)


def with_addons(**changes: Any) -> Cluster:
    """Return the cluster ha() with all add-ons."""
    addresses = AddressRange(IPv4Address("192.168.10.200"), IPv4Address("192.168.10.220"))
    cluster = ha(network_policy=True, metrics=True, local_storage="/srv/volumes", service_addresses=(addresses,))
    return replace(cluster, **{"name": "addons", "ingress": True, **changes})


def external_etcd() -> Cluster:
    """Return a cluster with three etcd machines, two control planes and two workers."""
    etcd = [node(f"etcd-{i}", "etcd", 30 + i) for i in (1, 2, 3)]
    planes = [node(f"control-{i}", "control-plane", 10 + i) for i in (1, 2)]
    workers = [node(f"worker-{i}", "worker", 20 + i) for i in (1, 2)]
    return ha(name="external-etcd", nodes=(*etcd, *planes, *workers), etcd="external")


def balanced() -> Cluster:
    """Return the cluster ha() with two additional machines of the role load-balancer, which share a virtual IP."""
    balancers = [node(f"balancer-{i}", "load-balancer", 40 + i) for i in (1, 2)]
    return ha(name="balanced", nodes=(*ha().nodes, *balancers), load_balancer="nodes", vip=IPv4Address("192.168.10.9"))


def single() -> Cluster:
    """Return a cluster with one machine: a control plane that runs etcd and accepts workloads."""
    only = node("only", "control-plane", 11, runs_etcd=True, taints=())
    return ha(name="single", nodes=(only,))


def with_new_machines(cluster: Cluster) -> Cluster:
    plane = node("ca", "control-plane", 14, runs_etcd=True)  # also the name of a folder in the store
    return replace(cluster, nodes=(*cluster.nodes, plane, node("worker-4", "worker", 24)))


def two_machines() -> Cluster:
    worker = node("worker-1", "worker", 21, serial="CZ1900AA01")
    return ha(name="two", nodes=(node("control-1", "control-plane", 11, runs_etcd=True), worker))


def definition(group: str, kind: str, scope: str = "Namespaced") -> dict[str, Any]:
    """Return a CustomResourceDefinition that serves the version v1, and no longer serves v1alpha1."""
    plural = f"{kind.lower()}s"
    versions = [
        {"name": "v1", "served": True, "storage": True},
        {"name": "v1alpha1", "served": False, "storage": False},
    ]
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions},
    }
