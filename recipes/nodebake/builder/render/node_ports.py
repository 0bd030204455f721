"""Keep NodePorts away from the ports that the machines themselves use.

kube-proxy redirects a NodePort before the packet reaches any daemon, so one Service could cut off every API server.
The API server knows only one range, without gaps.
"""

from collections.abc import Iterator

from nodebake.builder import addons
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import admission
from nodebake.builder.util.compact_json import Object
from nodebake.protocol.machine import daemons, ports
from nodebake.protocol.machine.ports import Port


def policy(cluster: Cluster) -> list[Object]:
    """Return the admission policy for a cluster with its own range. Kubernetes' default range has no such port."""
    if "service-node-port-range" not in dict(cluster.settings.api_server):
        return []
    purposes = {
        (protocol, port.number): port.purpose for port in _own_ports() for protocol in port.protocol.split(", ")
    }
    validations = []
    for (protocol, number), purpose in purposes.items():
        is_taken = f"object.spec.?ports.orValue([]).exists(p, p.?nodePort.orValue(0) == {number}"
        is_taken += f" && p.protocol == '{protocol}')"
        if protocol == "TCP":
            is_taken += f" || object.spec.?healthCheckNodePort.orValue(0) == {number}"
        message = f"the machines need {protocol} port {number} for {purpose}. Choose another node port"
        validations.append({"expression": f"!({is_taken})", "message": message})
    return admission.for_services("nodebake-node-ports", validations)


def _own_ports() -> Iterator[Port]:
    """Yield the ports of all roles and add-ons, which an update may add. Later ones have the better description."""
    yield Port("TCP", 22, "SSH")
    for daemon in daemons.DAEMONS:
        yield from (Port("TCP", number, daemon.name) for number in (daemon.port, *daemon.other_ports))
    yield from (port for port in vars(ports).values() if isinstance(port, Port) and port.number)
    for addon in addons.ALL:
        yield from (*addon.node_ports, *addon.pod_ports)
