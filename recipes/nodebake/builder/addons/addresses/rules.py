"""Check the keys of the add-ons against the rest of the cluster file."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from urllib.parse import urlsplit

from nodebake.builder.clusterfile.reachability import Finding, Machine, first_of_each_entry
from nodebake.builder.clusterfile.schema import ClusterFile
from nodebake.builder.model.addons import STORAGE_CLASS

_MANY_NODES = 1_000


def findings(spec: ClusterFile, machines: Sequence[Machine]) -> Iterator[Finding]:
    """Yield errors and warnings, each with its place in the cluster file."""
    is_explicit = "network_policy" in spec.addons.model_fields_set
    if spec.addons.network_policy and spec.networking.pod_network != "flannel":
        if is_explicit:
            remedy = "Remove it: your own pod network has to enforce the policies."
            yield Finding("networkPolicy needs networking.podNetwork: flannel", remedy, ("addons", "networkPolicy"))
    elif not is_explicit and len(machines) > _MANY_NODES:
        problem = "every node watches every pod to enforce network policies, which is a high load at this size"
        remedy = "Write addons.networkPolicy: false, or true to accept the load."
        yield Finding(problem, remedy, ("addons", "networkPolicy"), fatal=False)
    if spec.addons.ingress and not spec.addons.service_addresses:
        remedy = "Add addons.serviceAddresses: [FIRST-LAST], with unused addresses of the nodes' network."
        # The operator's objects may contain another controller for LoadBalancer Services.
        has_objects = bool(spec.extra_objects or spec.helm_charts)
        yield Finding("the ingress controller gets no address", remedy, ("addons", "ingress"), fatal=not has_objects)
    if spec.addons.local_storage:
        yield from _storage(spec, PurePosixPath(spec.addons.local_storage), machines)
    if spec.addons.service_addresses:
        yield from _addresses(spec, machines)


def _storage(spec: ClusterFile, folder: PurePosixPath, machines: Sequence[Machine]) -> Iterator[Finding]:
    if STORAGE_CLASS in spec.addons.storage_classes:
        problem = f"{STORAGE_CLASS} is the StorageClass of localStorage"
        class_loc = ("addons", "storageClasses", spec.addons.storage_classes.index(STORAGE_CLASS))
        yield Finding(problem, "Choose another name, or write addons.localStorage: false.", class_loc)
    for node, loc, _ in first_of_each_entry(machines):
        for at, volume in enumerate(node.volumes):
            if folder.is_relative_to(volume.path):
                problem = f"the volume {volume.name} contains {folder}, the folder of localStorage"
                remedy = "Change this path or localStorage, or write addons.localStorage: false."
                yield Finding(problem, remedy, (*loc, "volumes", at, "path"))


def _addresses(spec: ClusterFile, machines: Sequence[Machine]) -> Iterator[Finding]:
    nodes = [machine.node for machine in first_of_each_entry(machines) if machine.node.runs_kubelet]
    networks = sorted({address.network for node in nodes for address in node.network.addresses})
    used = list(_used_addresses(spec, machines))
    for at, addresses in enumerate(spec.addons.service_addresses):
        loc = ("addons", "serviceAddresses", at)
        first, last = addresses
        conflicts = [f"{address} ({owner})" for address, owner in used if addresses.includes(address)]
        if not any(network[0] < first and last < network[-1] for network in networks):
            remedy = f"Use host addresses of {' or '.join(map(str, networks[:5]))}."
            yield Finding(f"{addresses} is not within a network of the nodes", remedy, loc)
        elif conflicts:
            yield Finding(f"{addresses} contains {conflicts[0]}", "Choose unused addresses.", loc)
        for earlier in spec.addons.service_addresses[:at]:
            if earlier.first <= last and first <= earlier.last:
                yield Finding(f"{addresses} overlaps {earlier}", "List each address once.", loc)


def _used_addresses(spec: ClusterFile, machines: Sequence[Machine]) -> Iterator[tuple[IPv4Address, str]]:
    """Yield the addresses of machines, and of the servers that machines need before the cluster runs."""
    for node, _, _ in machines:
        yield from ((address, node.name) for address in node.addresses)
    hosts: dict[object, str] = {
        spec.kubernetes.virtual_ip: "virtualIP",
        spec.kubernetes.control_plane_endpoint and spec.kubernetes.control_plane_endpoint.host: "controlPlaneEndpoint",
        urlsplit(spec.media.payload_server or "").hostname: "payloadServer",
        **dict.fromkeys(spec.machine_network.ntp, "a time server"),
        **{upstream.partition(":")[0]: "dnsUpstream" for upstream in spec.networking.dns_upstream},
    }
    for node, _, _ in first_of_each_entry(machines):
        hosts |= dict.fromkeys(node.network.nameservers, "a name server")
        hosts[node.network.gateway] = "the gateway"
    for host, owner in hosts.items():
        with suppress(ValueError):  # a name, or not set
            yield IPv4Address(str(host)), owner
