"""Check and build the IPv6 settings of a dual-stack cluster. Only machines with a kubelet have them."""

from collections.abc import Iterator, Sequence
from ipaddress import IPv6Address, IPv6Network
from typing import Final

from nodebake.builder.clusterfile.reachability import Machine, first_of_each_entry
from nodebake.builder.clusterfile.schema import ClusterFile, Ipv6Networking, NodeEntry, Pool
from nodebake.builder.model.cluster import NodeIpv6
from nodebake.builder.model.findings import Finding, Loc
from nodebake.protocol.machine import netplan

_NODE_PREFIX: Final = 64  # kube-controller-manager's default for the pod subnet of each node
_MIN_VXLAN_MTU: Final = 1280 + 70  # IPv6's minimum, and the tunnel's headers
_DISABLING_ARGUMENTS: Final = ("ipv6.disable=1", "ipv6.disable_ipv6=1")
_REQUIRED_SYSCTLS: Final = {
    "net.bridge.bridge-nf-call-ip6tables": "1",
    "net.ipv6.conf.all.disable_ipv6": "0",
    "net.ipv6.conf.all.forwarding": "1",
    "net.ipv6.conf.default.disable_ipv6": "0",
    "net.ipv6.conf.default.forwarding": "1",
}
_OWN_RANGE: Final = "Give each network its own range."


def of_machine(spec: ClusterFile, entry: NodeEntry | Pool, index: int) -> NodeIpv6 | None:
    """Return the settings of one machine by its index in the pool, or None if they are missing or do not fit."""
    network = entry.machine_network.ipv6 or spec.machine_network.ipv6
    if network is None:
        return None
    _, first, count = _addresses(entry)
    if first is None or not int(network.subnet[0]) < int(first) <= int(network.subnet[-1]) - count + 1:
        return None
    return NodeIpv6(first + index, network.subnet, network.gateway)


def findings(spec: ClusterFile, machines: Sequence[Machine]) -> Iterator[Finding]:
    """Yield all errors except for duplicate addresses."""
    samples = first_of_each_entry(machines)
    inside = spec.networking.ipv6
    if inside is None:
        shared: list[Loc] = [("machineNetwork", "ipv6")] if spec.machine_network.ipv6 else []
        if places := shared + [place for machine in samples for place in _ipv6_keys(machine)]:
            remedy = "Add networking.ipv6 with podSubnet and serviceSubnet. For IPv6 only on the machines, use netplan."
            yield Finding(f"cannot use {places[0][-1]}: the cluster is not dual-stack", remedy, places[0], key=True)
        return
    yield from _check_cluster(inside, sum(machine.node.runs_kubelet for machine in machines))
    subnets = {node.ipv6.subnet for node, _, _ in samples if node.ipv6 and node.runs_kubelet}
    for machine in samples:
        if machine.node.runs_kubelet:
            yield from _check_network(spec, inside, machine, subnets)
            yield from _check_interface(spec, machine)
            yield from _check_kernel(machine)
        else:
            problem = f"{machine.entry.name} cannot use IPv6: machines without a kubelet stay on IPv4"
            yield from (Finding(problem, "Remove the key.", place, key=True) for place in _ipv6_keys(machine))


def _addresses(entry: NodeEntry | Pool) -> tuple[str, IPv6Address | None, int]:
    """Return the key of an entry's first address, that address, and the number of addresses."""
    if isinstance(entry, Pool):
        return "firstAddress6", entry.first_address6, entry.count
    return "address6", entry.address6, 1


def _ipv6_keys(machine: Machine) -> Iterator[Loc]:
    key, first, _ = _addresses(machine.entry)
    if first:
        yield (*machine.loc, key)
    if machine.entry.machine_network.ipv6:
        yield (*machine.loc, "machineNetwork", "ipv6")


def _check_cluster(inside: Ipv6Networking, nodes: int) -> Iterator[Finding]:
    pods = inside.pod_subnet
    if inside.service_subnet.overlaps(pods):
        problem = f"serviceSubnet {inside.service_subnet} overlaps podSubnet {pods}"
        yield Finding(problem, _OWN_RANGE, ("networking", "ipv6", "serviceSubnet"))
    needed = _NODE_PREFIX - (nodes - 1).bit_length()
    if pods.prefixlen > needed:
        problem = f"podSubnet {pods} is too small: each of the {nodes} nodes needs a /{_NODE_PREFIX}"
        yield Finding(problem, f"Use /{needed} or wider.", ("networking", "ipv6", "podSubnet"))


def _check_network(
    spec: ClusterFile, inside: Ipv6Networking, machine: Machine, subnets: set[IPv6Network]
) -> Iterator[Finding]:
    node, loc, entry = machine
    network = entry.machine_network.ipv6 or spec.machine_network.ipv6
    place = (*(loc if entry.machine_network.ipv6 else ()), "machineNetwork", "ipv6")
    if network is None:
        yield Finding(f"{entry.name} has no IPv6 subnet", "Set ipv6.subnet under machineNetwork.", place)
        return
    subnet = network.subnet
    if node.ipv6 is None:
        key, _, count = _addresses(entry)
        needed = f"{count} consecutive host addresses" if count > 1 else "a host address"
        remedy = f"Set {key}, so that each machine gets one of {subnet[1]} to {subnet[-1]}."
        yield Finding(f"{entry.name} needs {needed} in {subnet}", remedy, (*loc, key))
    for key, reserved in (("podSubnet", inside.pod_subnet), ("serviceSubnet", inside.service_subnet)):
        if subnet.overlaps(reserved):
            yield Finding(f"{subnet} overlaps {key} {reserved}", _OWN_RANGE, (*place, "subnet"))
    if network.gateway and network.gateway not in subnet and not network.gateway.is_link_local:
        remedy = "Use the router's address in that network, or its link-local address."
        yield Finding(f"the gateway {network.gateway} is not in {subnet}", remedy, (*place, "gateway"))
    if len(subnets) > 1 and spec.networking.pod_network == "flannel":
        if spec.networking.flannel_backend == "host-gw":
            problem = f"host-gw needs all nodes in one IPv6 network, but they are in {len(subnets)}"
            yield Finding(problem, "Write flannelBackend: vxlan.", ("networking", "flannelBackend"))
        elif network.gateway is None:
            yield Finding(f"{entry.name} cannot reach the nodes outside of {subnet}", "Set gateway under ipv6.", place)


def _check_interface(spec: ClusterFile, machine: Machine) -> Iterator[Finding]:
    node, loc, entry = machine
    stack = netplan.stack(node.network.netplan, node.network.device)
    mtus = [device.get("mtu", node.network.mtu) for device in stack.values()] or [node.network.mtu]
    mtu = min(filter(None, mtus), default=netplan.DEFAULT_MTU)
    if mtu < _MIN_VXLAN_MTU and (spec.networking.pod_network, spec.networking.flannel_backend) == ("flannel", "vxlan"):
        key = "mtu" if mtu == node.network.mtu else "netplan"
        place = (*(loc if key in entry.machine_network.model_fields_set else ()), "machineNetwork", key)
        yield Finding(f"an mtu of {mtu} is too small for IPv6 in VXLAN", f"Use at least {_MIN_VXLAN_MTU}.", place)
    if "ipv6" not in str(stack.get(node.network.device, {}).get("link-local", "ipv6")):
        place = (*(loc if entry.machine_network.netplan else ()), "machineNetwork", "netplan")
        yield Finding(f"{node.network.device} needs a link-local IPv6 address", "Remove its key link-local.", place)


def _check_kernel(machine: Machine) -> Iterator[Finding]:
    node, loc, entry = machine
    if node.system is None:
        return
    for name, value in node.system.sysctls:
        if _REQUIRED_SYSCTLS.get(name, value) != value:
            owner = loc if name in entry.operating_system.sysctls else ()
            problem = f"cannot set {name} to {value}: dual stack needs {_REQUIRED_SYSCTLS[name]}"
            yield Finding(problem, "Remove it.", (*owner, "operatingSystem", "sysctls", name))
    for argument in node.system.kernel_args:
        if argument in _DISABLING_ARGUMENTS:
            owner = loc if argument in entry.operating_system.kernel_args else ()
            problem = f"cannot use {argument}: dual stack needs IPv6"
            yield Finding(problem, "Remove it.", (*owner, "operatingSystem", "kernelArgs"))
