"""Find the usual mistakes of a server room: a taken address, swapped cables, a wrong VLAN, and missing jumbo frames.

Only an answer proves a mistake. The first machine of a site hears nobody, and spanning tree or LACP can block a correct
port for a minute.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import Enum, auto
from ipaddress import IPv4Address, IPv4Interface
from typing import NamedTuple

from nodebake.protocol.artifacts.installer_settings import Neighbours
from nodebake.protocol.machine import arp
from nodebake.protocol.machine.netplan import DEFAULT_MTU


class Fault(Enum):
    TAKEN_ADDRESS = auto()
    OTHER_INTERFACE = auto()
    SMALL_MTU = auto()
    NO_ANSWER = auto()  # proves nothing, and must not stop an installation


class Finding(NamedTuple):
    fault: Fault
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem}. {self.remedy[0].upper()}{self.remedy[1:]}"


class Segment:
    """The part of the network that one of the machine's interfaces should reach without a router.

    Args:
        addresses: The machine's addresses on that interface, with their prefix lengths. They need not be assigned.
    """

    def __init__(self, addresses: Sequence[str], neighbours: Neighbours) -> None:
        self._addresses = [IPv4Interface(address) for address in addresses]
        self._own = [str(address.ip) for address in self._addresses]
        self._peers = self._nearby([*neighbours.control_planes, *neighbours.holders])
        self._gateways = self._nearby([neighbours.gateway])
        self._landmarks = self._nearby([*self._gateways, *self._peers])
        self._holders = neighbours.holders
        # Only the answer of a holder shows that the virtual IP belongs to this cluster.
        self._virtual_ips = self._nearby([neighbours.virtual_ip]) if {*self._holders} <= {*self._peers} else []

    def leading_here(self, interfaces: Sequence[str]) -> list[str]:
        """Return the interfaces on which the gateway or a machine of the cluster answers."""
        return self._answering(interfaces, self._landmarks)

    def check(self, interface: str, cards: Iterable[str]) -> list[Finding]:
        """Return what is wrong behind an interface. If an answer is missing, ask on the other `cards` with a link."""
        if not arp.can_ask(interface):
            return []
        answers = self._ask(interface)
        findings = [*self._taken_addresses(answers), *self._small_mtu(interface, answers)]
        is_silent = not any(answers[address] for address in self._landmarks)
        # Linux answers on all its interfaces, so a peer's answer may come from a storage network.
        missing = self._landmarks if is_silent else [address for address in self._gateways if not answers[address]]
        if not missing:
            return findings
        expected = f"the gateway or the cluster ({', '.join(missing)})"
        # The answers on a member go to its bond or bridge.
        others = [card for card in cards if card != interface and not (arp.INTERFACES / card / "master").exists()]
        if answering := self._answering(others, missing):
            problem = f"{expected} answers on {answering[0]}, but not on {interface}"
            remedy = "check the cables and the VLAN, or use that interface. A switch can block a port for a minute"
            return [*findings, Finding(Fault.OTHER_INTERFACE, problem, remedy)]
        if is_silent:
            remedy = "if they are running, check the cable and the VLAN"
            findings.append(Finding(Fault.NO_ANSWER, f"no answer from {expected} on {interface}", remedy))
        return findings

    def _nearby(self, hosts: Sequence[str]) -> list[str]:
        others = [host for host in dict.fromkeys(hosts) if host and host not in self._own]
        return [host for host in others if any(IPv4Address(host) in own.network for own in self._addresses)]

    def _answering(self, interfaces: Sequence[str], hosts: Sequence[str]) -> list[str]:
        """Return the interfaces on which one of the hosts answers. Silence takes over a second, so ask all at once."""
        if not interfaces or not hosts:
            return []
        with ThreadPoolExecutor(len(interfaces)) as pool:
            answers = dict(zip(interfaces, pool.map(self._ask, interfaces), strict=True))
        return [interface for interface in interfaces if any(map(answers[interface].get, hosts))]

    def _ask(self, interface: str) -> arp.Answers:
        """Return the answers, without those of a router with proxy ARP, which also answers for arbitrary addresses."""
        answers = arp.ask(interface, dict.fromkeys([*self._own, *self._virtual_ips, *self._landmarks], arp.BROADCAST))
        proxies: set[str] = set()
        for address in self._addresses:
            if claimants := answers[str(address.ip)]:
                opposite = int(address.ip) ^ address.network.num_addresses // 2
                arbitrary = {str(IPv4Address(number)) for number in (opposite, opposite ^ 2)} - answers.keys()
                for macs in arp.ask(interface, dict.fromkeys(arbitrary, arp.BROADCAST)).values():
                    proxies |= macs & claimants
        return {address: macs - proxies for address, macs in answers.items()}

    def _taken_addresses(self, answers: arp.Answers) -> Iterator[Finding]:
        for address in self._own:
            for mac in sorted(answers[address]):
                problem = f"the device {mac} already has this machine's address {address}"
                yield Finding(Fault.TAKEN_ADDRESS, problem, "free the address, or change it in the cluster file")
        for address in self._virtual_ips:
            for mac in sorted(answers[address].difference(*(answers[holder] for holder in self._holders))):
                problem = f"the device {mac} has the virtual IP {address}, and is not a machine of this cluster"
                yield Finding(Fault.TAKEN_ADDRESS, problem, "free the address, or change kubernetes.virtualIP")

    def _small_mtu(self, interface: str, answers: arp.Answers) -> Iterator[Finding]:
        """Send jumbo frames to the running peers. A gateway may have a smaller MTU."""
        running = {peer: min(answers[peer]) for peer in self._peers if answers[peer]}
        if not running or (mtu := int((arp.INTERFACES / interface / "mtu").read_text())) <= DEFAULT_MTU:
            return
        silent = {peer: running[peer] for peer, macs in arp.ask(interface, running, mtu).items() if not macs}
        # The peer may have been powered off just now, or a switch may drop all padded probes.
        if peers := [peer for peer, macs in arp.ask(interface, silent, DEFAULT_MTU).items() if macs]:
            problem = f"packets of {DEFAULT_MTU} bytes reach {', '.join(peers)}, but packets of {mtu} bytes do not"
            remedy = "allow jumbo frames on the switches and on those machines, or set a smaller machineNetwork.mtu"
            yield Finding(Fault.SMALL_MTU, problem, remedy)
