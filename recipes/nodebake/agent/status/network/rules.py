"""Decide whether the chains of a packet filter are certain to drop a packet.

A rule may depend on something that is unknown here, such as a mark or a rate. Then both cases are followed, and the
packet counts as dropped only if all cases drop it. So an unusual firewall may go unnoticed, but causes no false alarm.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, IntEnum, StrEnum, auto
from ipaddress import IPv4Address
from typing import NamedTuple


class Hook(StrEnum):
    """The place where netfilter sees a packet."""

    INPUT = "input"
    FORWARD = "forward"
    OUTPUT = "output"


class IpProtocol(IntEnum):
    """A protocol with its number in the IPv4 header."""

    TCP = 6
    UDP = 17
    VRRP = 112


@dataclass(frozen=True)
class Packet:
    """The first IPv4 packet of a connection, or its answer. None stands for any value.

    Attributes:
        hook: Where the packet is filtered.
        protocol: The transport protocol.
        port: The destination port.
        source: The source address.
        destination: The destination address.
        incoming: The interface through which the packet has arrived.
        outgoing: The interface through which the packet leaves.
        is_translated: True if kube-proxy has replaced the address of a Service by the destination.
        is_answer: True if the connection counts as established, and not as new.
    """

    hook: Hook
    protocol: IpProtocol
    port: int | None
    source: IPv4Address | None
    destination: IPv4Address | None
    incoming: str | None = None
    outgoing: str | None = None
    is_translated: bool = False
    is_answer: bool = False


class RuleAction(Enum):
    """The action of a rule. ACCEPT also stands for actions with an unknown result."""

    ACCEPT = auto()
    DROP = auto()
    RETURN = auto()
    JUMP = auto()
    GOTO = auto()


class RuleEffect(NamedTuple):
    """The effect of one rule on one packet.

    Attributes:
        action: What the rule does.
        target: Name of the chain for JUMP and GOTO.
        is_certain: False if the rule may also let the packet go on to the next rule.
    """

    action: RuleAction
    target: str = ""
    is_certain: bool = True


FilterRule = Callable[[Packet], RuleEffect | None]  # returns None if the packet goes on to the next rule


@dataclass
class Chain:
    """A list of rules.

    Attributes:
        hook: Name of the hook at which the kernel enters the chain. Empty if only other chains jump to the chain.
        policy: What happens to a packet that reaches the end of a chain with a hook.
        rules: The rules, in their order.
    """

    hook: str = ""
    policy: RuleAction = RuleAction.ACCEPT
    rules: list[FilterRule] = field(default_factory=list)


@dataclass(frozen=True)
class FilterTable:
    """Chains that can jump to each other. A packet has to pass all tables: no table can overrule another one.

    Attributes:
        program: The program that changes the table: nft, iptables or iptables-legacy.
        name: The table's name for that program.
        chains: Name -> chain.
    """

    program: str
    name: str
    chains: Mapping[str, Chain]

    def dropping_chains(self, packet: Packet) -> list[str]:
        """Return the names of the chains at the packet's hook that are certain to drop the packet."""
        names = []
        for name, chain in self.chains.items():
            if chain.hook == packet.hook:
                ends = self._ends(name, packet, {})
                if {chain.policy if end is RuleAction.RETURN else end for end in ends} == {RuleAction.DROP}:
                    names.append(name)
        return names

    def _ends(self, name: str, packet: Packet, cache: dict[str, set[RuleAction]]) -> set[RuleAction]:
        """Return how the packet may leave a chain: by ACCEPT, DROP or RETURN. The kernel allows no loops of chains."""
        if name in cache:
            return cache[name]
        ends = cache[name] = set()
        for rule in self.chains[name].rules:
            effect = rule(packet)
            if effect is None:
                continue
            results = self._ends(effect.target, packet, cache) if effect.target else {effect.action}
            may_come_back = effect.action is RuleAction.JUMP and RuleAction.RETURN in results
            ends |= results - {RuleAction.RETURN} if may_come_back else results
            if effect.is_certain and not may_come_back:
                return ends
        ends.add(RuleAction.RETURN)
        return ends


def any_of(results: Iterable[bool | None]) -> bool | None:
    """Return whether any result is true. None stands for an unknown result."""
    values = set(results)
    if True in values:
        return True
    return None if None in values else False


def negate(result: bool | None) -> bool | None:
    """Return the opposite of a result. None stands for an unknown result."""
    return None if result is None else not result


def is_protocol(packet: Packet, name: object) -> bool:
    """Return whether the packet has the protocol with this name or number."""
    return str(name).upper() in (packet.protocol.name, str(packet.protocol.value))
