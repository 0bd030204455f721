"""Derive the smallest cluster that containers can run, and that has a place for a site's workloads. No I/O."""

import json
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from datetime import timedelta
from ipaddress import IPv4Address
from itertools import chain

from nodebake.builder.model.cluster import SCALES, BackupTarget, Cluster, Endpoint, Link, Node
from nodebake.builder.model.machine import MachineSettings
from nodebake.protocol.machine.netplan import AUTOMATIC_CARD

_MAX_WORKERS = 3
# Prefixes of the kubelet's fields that describe the site's hardware. With them, the kubelet may not start on this host.
_HARDWARE = ("cpuManager", "memoryManager", "topologyManager", "reserved", "kubeReserved", "systemReserved")
# The settings that derive() replaces, and that an update can change
_OF_SITES: dict[str, Callable[[Cluster], object]] = {
    "access.machineUsers": lambda site: site.users,
    "access.consolePassword": lambda site: site.console_password,
    "controlPlaneEndpoint": lambda site: site.control_plane_endpoint,
    "backupTarget": lambda site: site.backup_target and replace(site.backup_target, password_file=None),
    "publicCertificate": lambda site: (
        site.public_certificate and replace(site.public_certificate, key=b"", key_file=None)
    ),
    "the logins of registries": lambda site: {
        entry.host: entry.username for entry in site.registries if entry.username
    },
}
_OF_MACHINES: dict[str, Callable[[Node], object]] = {
    "machine networks": lambda node: (node.network, node.site_address, node.extra_networks),
    "kernel arguments": lambda node: node.kernel_args,
    "data disks": lambda node: node.system.disks if node.system else (),
    "the kubelet's hardware settings": lambda node: {
        name: value for name, value in json.loads(node.kubelet_config or "{}").items() if name.startswith(_HARDWARE)
    },
}


def derive(site: Cluster, later: Cluster | None = None) -> Cluster:
    """Return the cluster of a rehearsal, without the site's logins and keys.

    Each role keeps the settings that select Debian packages, so that the locked versions suffice.

    Args:
        later: The site after the update. Its machines are chosen, because no machine joins a running lab. They have its
            networks in both states, because a container cannot change its network.
    """
    later = later or site
    balancers = later.with_role("load-balancer") or site.with_role("load-balancer")
    by_name = {node.name: node for node in site.nodes}
    nodes = [
        by_name.get(node.name, node)._replace(
            network=node.network, site_address=node.site_address, extra_networks=node.extra_networks
        )
        for node in (later.control_planes[0], *balancers[:1], *_workers(later))
    ]
    has_moved = not all(any(node.address_near(pool.first) for node in later.nodes) for pool in site.service_addresses)
    plane = nodes[0]
    endpoint = Endpoint(str(plane.address)) if site.load_balancer == "external" else site.control_plane_endpoint
    absent = tuple(arch for arch in site.node_architectures if arch != "amd64")
    # The lab lacks the images that exist only for arm64. That must not stop the build.
    files = (replace(file, ignored_images=("*",)) if absent else file for file in site.extra_objects)
    return replace(
        site,
        name=later.name,
        nodes=tuple(_as_container(node, site, later.vip) for node in nodes),
        service_addresses=later.service_addresses if has_moved else site.service_addresses,
        absent_architectures=absent,
        extra_objects=tuple(files),
        scale=SCALES[0],  # the kubelets of a large site would reserve gigabytes of the build host's memory
        etcd="stacked",
        control_plane_endpoint=endpoint,
        install_by=timedelta(days=1),
        payload_server=None,
        max_file_size=None,
        disk_encryption=False,
        iso_passphrase=False,
        users=(),
        console_password=True,
        public_certificate=None,
        endorsements=None,
        backup_target=site.backup_target and BackupTarget("/mnt/backups"),
        registries=tuple(replace(registry, username=None, password_file=None) for registry in site.registries),
    )


def lost_changes(earlier: Cluster, later: Cluster) -> list[str]:
    """Return the differences between two states of a site that the lab's update does not have."""
    old = {node.name: node for node in earlier.nodes}
    pairs = [(old[node.name], node) for node in later.nodes if node.name in old]
    changes = [
        name for name, read in _OF_MACHINES.items() if any(read(before) != read(after) for before, after in pairs)
    ]
    changes += [name for name, read in _OF_SITES.items() if read(earlier) != read(later)]
    in_lab = {node.name for node in derive(earlier, later).nodes}
    if _differences(pairs) != _differences([pair for pair in pairs if pair[0].name in in_lab]):
        changes.append("settings of machines that the lab lacks")
    if old.keys() != {node.name for node in later.nodes}:
        changes.append("added or removed machines")
    return changes


def _differences(pairs: Sequence[tuple[Node, Node]]) -> set[tuple[Hashable, Hashable]]:
    """Return the old and the new value of each changed setting that a container could have."""

    def settings(node: Node) -> Sequence[Hashable]:
        system = node.system or MachineSettings()
        return node.kubelet_config, node.taints, system.files, system.sysctls, system.units

    values = (zip(settings(before), settings(after), strict=True) for before, after in pairs)
    return {(old, new) for old, new in chain.from_iterable(values) if old != new}


def _workers(site: Cluster) -> list[Node]:
    """Return one worker of each kind. Workers that differ only in the values of labels get the remaining places."""
    image_pools = {pool for _, pools in site.image_pools for pool in pools}
    by_kind: dict[Hashable, Node] = {}
    by_labels: dict[Hashable, Node] = {}
    for node in sorted(site.workers, key=lambda node: (bool(node.taints), node.arch)):
        labels = {key: value for key, value in node.labels if not key.startswith("topology.")}
        classes = frozenset(volume.storage_class for volume in node.volumes)
        kind = (node.taints, node.storage, classes, node.pool if node.pool in image_pools else "", *labels)
        by_kind.setdefault(kind, node)
        by_labels.setdefault((kind, *labels.values()), node)
    return list(dict.fromkeys([*by_kind.values(), *by_labels.values()]))[:_MAX_WORKERS]


def _as_container(node: Node, site: Cluster, virtual_ip: IPv4Address | None) -> Node:
    """Return a machine with one plain interface. It has the name of the bond or VLAN, which charts may refer to."""
    network = node.network
    device = "eth0" if network.device == AUTOMATIC_CARD else network.device
    gateway = network.gateway or next((route.via for route in network.routes), None)  # the lab routes at gateways
    # The network of the gateway or of the virtual IP moves to the only interface.
    needed = [node.site_address, node.address_near(gateway), node.address_near(virtual_ip)]
    site_address = next((address for address in needed if address and address.ip != node.address), None)
    fields = json.loads(node.kubelet_config or "{}")
    kubelet = {name: value for name, value in fields.items() if not name.startswith(_HARDWARE)}
    modules = tuple(site.kernel_modules("amd64"))  # those of all machines determine the operating system image
    return node._replace(
        arch="amd64",
        network=network._replace(links=(Link(device),), device=device, netplan_json="", gateway=gateway, routes=()),
        site_address=site_address,
        extra_networks=(),
        media="full",
        serial=None,
        denied=False,
        runs_etcd=node.role == "control-plane",
        kubelet_config=json.dumps(kubelet) if kubelet else "",
        system=replace(node.system or MachineSettings(), disks=(), kernel_args=(), kernel_modules=modules),
    )
