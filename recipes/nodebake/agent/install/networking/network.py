"""Change the network of a running machine, and return to the old one if the change cuts the machine off.

netplan prefers a file in /run to the file with the same name in /etc. The new configuration is tried in /run, so
that a power failure also ends the trial.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Collection
from typing import Any

from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine import netplan
from nodebake.protocol.machine.choices import DHCP, SiteAddress, read_site
from nodebake.protocol.machine.restarts import DEVICE_BOUND_UNITS

from ...host import files, identity
from ...host.system import System, run
from ...kube import api_servers
from ...status.network.probes import is_neighbour
from ...status.network.site import lease_problem
from ..artifact import Artifact
from . import ipv6, network_devices, site_address

log = logging.getLogger(__name__)

PERMANENT = "/etc/netplan/50-cloud-init.yaml"
TRIAL = "/run/netplan/50-cloud-init.yaml"
NETWORKD_SETTINGS = "/etc/systemd/networkd.conf.d/10-nodebake.conf"
_KEEP_FOREIGN = "[Network]\nManageForeignRoutes=no\nManageForeignRoutingPolicyRules=no\n"
_SETTLE_S = 10  # systemd-networkd continues its work after `netplan apply` has returned
_TIMEOUT_S = 60  # a switch with the spanning tree protocol blocks a port for up to 50 s


def check(system: System, artifact: Artifact) -> None:
    """Raise InstallError if the artifact changes the network, and this machine cannot do that."""
    applied = system.text(paths.APPLIED_NETWORK)
    wanted = artifact.node_files.text(paths.NETWORK)  # without netplan, the machine has no chosen site address
    if None not in (applied, wanted) and applied != wanted and not system.exists(PERMANENT):
        raise InstallError(
            ExitCode.NETWORK_CHANGE,
            f"cannot change the network: this machine has no {PERMANENT}, and updates need netplan",
            f"restore the network settings in the cluster file. Or configure the machine's network by hand, and run"
            f" there: sudo rm {paths.APPLIED_NETWORK}",
        )


def apply(system: System, artifact: Artifact, *, is_from_iso: bool = False) -> None:
    """Give the machine the artifact's network. cloud-init has already applied the network of an ISO.

    Raises:
        InstallError: netplan has failed, or the machine has lost a connection. The machine has its old network again.
        UnreadableRecord: The chosen site address is unknown.
    """
    wanted = site_address.merged(artifact.node_files, read_site(system.root))
    _change(system, wanted, is_from_iso=is_from_iso)


def choose(system: System, site: SiteAddress | None) -> None:
    """Apply and store a site address. With None, return to the cluster file's network.

    Raises:
        InstallError: As in apply(). The earlier choice stays.
    """
    _change(system, site_address.merged(system, site), needs_lease=site is not None and site.address == DHCP)
    site_address.store(system, site)
    run(["systemctl", "daemon-reload"], seconds=120)
    _restart({*DEVICE_BOUND_UNITS, "kube-proxy.service"})


def _change(system: System, wanted: str | None, *, is_from_iso: bool = False, needs_lease: bool = False) -> None:
    applied = system.text(paths.APPLIED_NETWORK)
    if system.exists(PERMANENT) and system.text(NETWORKD_SETTINGS) != _KEEP_FOREIGN:
        # By default, `netplan apply` deletes the pod network's routes and rules. A reload does not read this file.
        files.write_atomic(system.path(NETWORKD_SETTINGS), _KEEP_FOREIGN)
        run(["systemctl", "try-restart", "systemd-networkd.service"], seconds=120)
    if interrupted := system.text(TRIAL):
        _end_trial(system, netplan.parse(interrupted), netplan.parse(applied))
        time.sleep(_SETTLE_S)
    if wanted is None or wanted == applied:
        return
    if applied is not None and not is_from_iso:
        _try(system, applied, wanted, needs_lease=needs_lease)
        files.write_atomic(system.path(PERMANENT), wanted, mode=0o600)
    files.write_atomic(system.path(paths.APPLIED_NETWORK), wanted)
    system.path(TRIAL).unlink(missing_ok=True)


def _try(system: System, applied: str, wanted: str, *, needs_lease: bool) -> None:
    old = netplan.parse(applied)
    new = netplan.parse(wanted)
    own_name = identity.identity(system).node
    address = identity.environment(system)["NODE_IP"]
    servers = api_servers.listed(system.text(paths.API_SERVERS) or "")
    peers = [server for server in servers if server.name != own_name and _answers(server)]
    old_gateway = netplan.gateway(old)
    gateway = netplan.gateway(new)
    if gateway and gateway == old_gateway and not is_neighbour(system, gateway):
        gateway = None  # the change is not the reason
    if not peers and not gateway and _uplink(new, address) not in ({}, _uplink(old, address)):
        raise InstallError(
            ExitCode.NETWORK_CHANGE,
            "cannot change the uplink: neither a gateway nor another control plane answers, so it cannot be tested",
            f"restore the network settings in the cluster file. Or change {PERMANENT} on this machine's console,"
            f" and run there: sudo netplan apply && sudo rm {paths.APPLIED_NETWORK}",
        )
    pod_routes = network_devices.foreign_routes(system, old)
    old_ipv6_problem = ipv6.problem(system, old)

    def find_problem(network: dict[str, Any]) -> str | None:
        network_devices.add_routes(pod_routes)
        if not _has_address(address):
            return f"the machine does not get its address {address}"
        if gateway and not is_neighbour(system, gateway):
            return f"the gateway {gateway} does not answer"
        if needs_lease and (dhcp_problem := lease_problem(system)):
            return dhcp_problem
        if (ipv6_problem := ipv6.problem(system, network)) not in (None, old_ipv6_problem):
            return ipv6_problem
        return next((f"{peer} no longer answers" for peer in peers if not _answers(peer)), None)

    log.info("trying the new network settings")
    files.write_atomic(system.path(TRIAL), wanted, mode=0o600)
    network_devices.remove_outdated(system, old, new)
    problem = _netplan_apply() or _wait_until_connected(lambda: find_problem(new))
    if problem:
        _end_trial(system, new, old)
        gateway = None
        needs_lease = False
        _wait_until_connected(lambda: find_problem(old))  # the pod network's routes need the old address
        raise InstallError(
            ExitCode.NETWORK_CHANGE,
            f"cannot change the network: {problem}. The machine has reverted to its previous network settings",
            "correct the network settings in the cluster file, or prepare the switches and routers first",
        )


def _wait_until_connected(find_problem: Callable[[], str | None]) -> str | None:
    """Return None as soon as the machine is connected, or else the last problem."""
    problem = None
    for _ in range(_TIMEOUT_S // _SETTLE_S):
        time.sleep(_SETTLE_S)
        problem = find_problem()
        if problem is None:
            break
    return problem


def _end_trial(system: System, tried: dict[str, Any], applied: dict[str, Any]) -> None:
    network_devices.remove_outdated(system, tried, applied)
    system.path(TRIAL).unlink()
    if problem := _netplan_apply():
        log.warning("WARNING: cannot restore the network, reboot this machine: %s", problem)
    # The kernel deletes flannel's tunnel together with its VLAN. flanneld creates a new tunnel, but without routes.
    _restart(DEVICE_BOUND_UNITS)


def _restart(units: Collection[str]) -> None:
    for unit in sorted(units):
        run(["systemctl", "--no-block", "try-restart", unit])  # fails on a machine without this unit


def _netplan_apply() -> str | None:
    """Apply netplan's files, and return the problem if that fails."""
    result = run(["netplan", "apply"], seconds=120, errors=True)
    if result.code != 0:
        return f"netplan apply failed: {result.error or result.text.strip()}"
    run(["ip", "-4", "neighbour", "flush", "all"])  # an answer from before the change proves nothing
    return None


def _uplink(network: dict[str, Any], address: str) -> netplan.Devices:
    """Return the devices that carry a static address, without their MTU. With DHCP, the lease proves a connection."""
    for top, device in netplan.devices(network).items():
        if any(str(text).startswith(f"{address}/") for text in device.get("addresses", ())):
            stack = netplan.stack(network, top)
            return {name: netplan.link_settings(stack[name]) | {"mtu": None} for name in stack}
    return {}


def _has_address(address: str) -> bool:
    return bool(run(["ip", "-oneline", "address", "show", "to", f"{address}/32"]).text.strip())


def _answers(server: api_servers.ApiServer) -> bool:
    """Return whether packets travel both ways. The API server itself may be down."""
    try:
        socket.create_connection((server.host, server.port), timeout=3).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True
