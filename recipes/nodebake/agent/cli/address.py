"""The command `nodebake address`, which sets this machine's address in the site's network."""

from __future__ import annotations

import signal
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, InstallError, UsageError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine import netplan
from nodebake.protocol.machine.choices import DHCP, SiteAddress
from nodebake.protocol.machine.daemons import FIRST_BOOT_UNIT

from ..host import identity
from ..host.system import System, run
from ..install.networking import network, site_address
from ..install.store import generation_store
from ..status.network import site as site_status
from .requirements import require_root

_RESET = "reset"
_EXAMPLE = "Run for example: sudo nodebake address 10.20.0.11/24 --gateway 10.20.0.1"


def set_address(address: str, gateway: IPv4Address | None, virtual_ip: IPv4Address | None) -> None:
    """Try a site address, and keep it if the gateway and the other machines answer.

    Args:
        address: ADDRESS/PREFIX, "dhcp", or "reset" for the settings of the cluster file.

    Raises:
        UsageError: The arguments do not fit together, or do not fit this machine.
        AgentError: The machine cannot change its network, or has returned to its previous settings.
    """
    require_root()
    system = System()
    _check_machine(system)
    site = _parse(system, address, gateway, virtual_ip)
    # A trial must come to its end, although it may disconnect the session that has started it.
    for number in (signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    # First boot holds the lock while it waits, for example for a restore from a server in the site's network.
    run(["systemctl", "stop", FIRST_BOOT_UNIT], seconds=120)
    try:
        _choose(system, site)
    finally:
        run(["systemctl", "start", "--no-block", FIRST_BOOT_UNIT])
    print(f"This machine now uses {site or 'the network settings of the cluster file'}.")
    for warning in site_status.warnings(system):
        print(f"WARNING: {warning}")
    print("To see the addresses: ip -brief address. In a kubeconfig, change only `server`.")


def _choose(system: System, site: SiteAddress | None) -> None:
    try:
        with generation_store.lock(system, wait=False):
            network.choose(system, site)
    except InstallError as error:
        if error.exit_code != ExitCode.NETWORK_CHANGE:
            raise AgentError("an installation is running", "Wait until it finishes: sudo nodebake status") from None
        remedy = "check the addresses and the cable, and run the command again"
        raise InstallError(error.exit_code, error.problem, remedy) from None


def _check_machine(system: System) -> None:
    if not all(map(system.exists, (paths.NODE_ENV, paths.NETWORK, paths.APPLIED_NETWORK, network.PERMANENT))):
        raise AgentError(
            f"Nodebake does not manage this machine's network in {network.PERMANENT}",
            "Wait until first boot has started the services. A Linux without netplan cannot use this command",
        )
    settings = netplan.parse(system.text(paths.NETWORK))
    if site_address.first_device(settings, identity.environment(system)["NODE_IP"]) is None:
        raise AgentError(
            "this machine gets its address in the cluster from DHCP",
            "Remove dhcp4 from the cluster file, and update the cluster first",
        )


def _parse(system: System, text: str, gateway: IPv4Address | None, virtual: IPv4Address | None) -> SiteAddress | None:
    if text == _RESET and (gateway or virtual):
        raise UsageError("reset takes no other address", "Run: sudo nodebake address reset")
    if text == _RESET:
        return None
    variables = identity.environment(system)
    if virtual and (variables["ROLE"] != "control-plane" or "VIRTUAL_IP" not in variables):
        raise UsageError(
            "--virtual-ip needs a control plane of a cluster with kubernetes.virtualIP and loadBalancer: local",
            "Leave out --virtual-ip",
        )
    if text == DHCP and gateway:
        raise UsageError("the DHCP server names the gateway", "Leave out --gateway")
    if text != DHCP:
        text = str(_parse_address(system, text, [other for other in (gateway, virtual) if other]))
    elif virtual:  # the site's network is unknown, but keepalived must not take an address that the cluster uses
        _check_network(system, IPv4Network(virtual))
    return SiteAddress(text, str(gateway or ""), str(virtual or ""))


def _parse_address(system: System, text: str, others: list[IPv4Address]) -> IPv4Interface:
    """Parse a site address, and check that the other addresses are further hosts of its network."""
    try:
        address = IPv4Interface(text)
    except ValueError:
        address = None
    if address is None or "/" not in text:
        raise UsageError(f"'{text}' is not a machine's IPv4 address with a prefix length", _EXAMPLE)
    subnet = address.network
    hosts = [address.ip, *others]
    for host in hosts:
        if not subnet[0] < host < subnet[-1]:
            raise UsageError(f"{host} is not a host address in {subnet}", _EXAMPLE)
        if hosts.count(host) > 1:
            raise UsageError(f"{host} is given twice", "The machine, gateway and virtual IP need different addresses")
    _check_network(system, subnet)
    return address


def _check_network(system: System, subnet: IPv4Network) -> None:
    if subnet.is_loopback or subnet.is_multicast:
        raise UsageError(f"{subnet} is not a network for machines", _EXAMPLE)
    if problem := site_status.conflict(system, subnet):
        raise UsageError(problem, "The cluster's networks cannot change, so ask for an address in another network")
