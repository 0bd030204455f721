"""Decide whether this machine is healthy, for `nodebake health`, first boot and updates.

A machine is healthy if its units run, their health endpoints answer, and its kubelet has joined the cluster.
`nodebake status` and `nodebake health` add the checks of network/, which decide no rollback.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from nodebake.protocol import paths

from ..host import data_disks, systemd
from ..host.system import System
from ..host.systemd import Unit
from ..kube import api_servers
from ..kube.as_node import api_server
from . import endpoints, rejected_token
from .endpoints import Endpoint

API_PROVIDERS = ("kube-apiserver", "api-balancer")  # services through which a machine reaches the API locally
_NEED_KUBELET_CERTIFICATE = ("kubelet", "kube-proxy", "flanneld", "network-policies")


@dataclass(frozen=True)
class Health:
    """The result of the health check.

    Attributes:
        units: The state of each enabled unit. Empty if systemd does not answer.
        endpoints: The result for each health endpoint of a running unit.
        problems: Why the machine is not healthy, one line each.
        warnings: What does not work yet although the machine is healthy, one line each.
    """

    units: list[Unit] = field(default_factory=list)
    endpoints: list[Endpoint] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def find_problems(system: System) -> list[str]:
    """Return this machine's problems, one line each. The list is empty if the machine is healthy.

    First boot calls this function repeatedly, for hours if other machines are off. So the function must be fast, and
    the text of a problem must not change while the problem persists.
    """
    return check(system, systemd.names(system)).problems


def check(system: System, unit_names: list[str]) -> Health:
    """Check the units with these names, their health endpoints, and the kubelet's certificates."""
    if not unit_names:
        return Health(problems=["no artifact is installed on this machine"])
    units = systemd.query(system, unit_names)
    if not units:
        return Health(problems=["cannot read the state of the units from systemd"])
    # Skip the endpoints of units that do not run. A unit that is starting may already report what it is waiting for.
    running = [unit.name for unit in units if unit.state.startswith(("active", "activating", "reloading"))]
    probed = endpoints.probe_all(system, running)
    has_kubelet = any(unit.name == "kubelet.service" for unit in units)
    is_joining = has_kubelet and system.exists(paths.KUBELET_CERTIFICATE) is False
    problems = data_disks.problems(system)
    problems += _unit_problems(units, _endpoint_problems(system, probed), is_joining=is_joining)
    if behind := system.text(paths.BEHIND):
        problems.insert(0, behind)
    problems += filter(None, map(system.text, (paths.ETCD_PROBLEM, paths.OTHER_CLUSTER_PROBLEM)))
    warnings = []
    if is_joining:
        problems.append(_explain_joining(system, units, probed))
    elif has_kubelet and system.exists(paths.KUBELET_SERVING_CERTIFICATE) is False:
        warnings.append("the kubelet has no serving certificate yet: kubectl logs and exec do not work for this node")
    return Health(units, probed, problems, warnings)


def _endpoint_problems(system: System, probed: list[Endpoint]) -> dict[str, str]:
    """Return the problem of each unhealthy endpoint, by the name of its service."""
    problems = {endpoint.name: endpoint.problem for endpoint in probed if endpoint.problem}
    if "api-balancer" in problems:  # the load balancer is only as healthy as the API servers behind it
        servers = api_servers.listed(system.text(paths.API_SERVERS) or "")
        unreachable = api_servers.problems(servers, system.path(paths.KUBERNETES_CA))
        problems["api-balancer"] = "; ".join([problems["api-balancer"], *unreachable])
    return problems


def _unit_problems(units: list[Unit], endpoint_problems: dict[str, str], *, is_joining: bool) -> list[str]:
    """Return at most one line for each unit: its problem in systemd, or else that of its health endpoint."""
    problems = []
    for unit in units:
        name = unit.name.removesuffix(".service")
        if is_joining and name in _NEED_KUBELET_CERTIFICATE and unit.problem in (systemd.STARTING, systemd.QUEUED):
            continue  # the unit waits for the kubelet's certificate, which is a problem of its own
        if unit.problem:
            problems.append(f"{name} {unit.problem}")
        elif name in endpoint_problems:
            problems.append(f"{name}: {endpoint_problems[name]}")
    return problems


def _explain_joining(system: System, units: list[Unit], probed: list[Endpoint]) -> str:
    """Return why the kubelet has no client certificate yet."""
    if any(unit.name.removesuffix(".service") in API_PROVIDERS for unit in units):
        if not any(endpoint.name in API_PROVIDERS and endpoint.problem is None for endpoint in probed):
            return "kubelet: cannot request a certificate: no API server answers"
    elif server := api_server(system):
        unreachable = api_servers.problems([server], system.path(paths.KUBERNETES_CA))
        if unreachable:
            return f"kubelet: cannot request a certificate: {unreachable[0]}"
    return rejected_token.explain(system) or (
        "kubelet: waiting until a control plane approves the kubelet's certificate request. To see whether the cluster"
        " rejects this machine's bootstrap token, run: journalctl -u kubelet"
    )
