"""Read the tables of nftables, in the format of libnftables-json(5)."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from nodebake.protocol.types import Json

from .rules import (
    Chain,
    FilterRule,
    FilterTable,
    IpProtocol,
    Packet,
    RuleAction,
    RuleEffect,
    any_of,
    is_protocol,
    negate,
)

_ACTIONS = {
    "accept": RuleAction.ACCEPT,
    "drop": RuleAction.DROP,
    "reject": RuleAction.DROP,
    "return": RuleAction.RETURN,
    "jump": RuleAction.JUMP,
    "goto": RuleAction.GOTO,
}
_WITHOUT_EFFECT = {"counter", "log"}
_MAY_NOT_MATCH = {"limit", "quota", "meter", "ct count", "set"}
# A condition on the header of such a protocol is false for packets of all other protocols.
_PROTOCOL_HEADERS = {"tcp", "udp", "udplite", "sctp", "dccp", "icmp", "icmpv6", "igmp", "esp", "ah", "ip6"}

_Sets = Mapping[str, list[Any]]  # "@NAME" -> elements


@dataclass(frozen=True)
class _Rule:
    statements: list[Json]
    sets: _Sets

    def __call__(self, packet: Packet) -> RuleEffect | None:
        return _effect(self.statements, self.sets, packet)


def is_native(rule: FilterRule) -> bool:
    """Return whether nft has printed all of a rule. It prints no options of the extensions of iptables."""
    return isinstance(rule, _Rule) and all(isinstance(item, dict) and "xt" not in item for item in rule.statements)


def parse(name: str, text: str) -> FilterTable:
    """Parse the output of `nft --json list table NAME`.

    Raises:
        ValueError: The text is not JSON.
    """
    chains: dict[str, Chain] = {}
    sets: dict[str, list[Any]] = {}
    for item in json.loads(text)["nftables"]:
        match item:
            case {"table": {"flags": flags}} if "dormant" in flags:
                break
            case {"chain": chain}:
                policy = _ACTIONS[chain.get("policy", "accept")]
                chains[chain["name"]] = Chain(chain.get("hook", ""), policy)
            case {"set": content} | {"map": content} if _is_static(content):
                sets[f"@{content['name']}"] = content.get("elem", [])
            case {"rule": rule}:
                chains[rule["chain"]].rules.append(_Rule(rule["expr"], sets))
    return FilterTable("nft", name, chains)


def _is_static(content: Json) -> bool:
    """Return False for a set that packets fill, because its elements say nothing about the next packet."""
    flags = content.get("flags", ())
    return "dynamic" not in flags and "timeout" not in flags


def _effect(statements: list[Json], sets: _Sets, packet: Packet) -> RuleEffect | None:
    is_certain = True
    for statement in statements:
        [(kind, content)] = statement.items()
        if kind == "match":
            result = _matches(content, sets, packet)
            if result is False:
                return None
            is_certain &= result is True
        elif kind in _ACTIONS:
            return _verdict(statement, is_certain=is_certain)
        elif kind == "vmap":
            return _look_up(content, sets, packet, is_certain=is_certain)
        elif kind in _MAY_NOT_MATCH:
            is_certain = False
        elif kind not in _WITHOUT_EFFECT:
            return RuleEffect(RuleAction.ACCEPT, is_certain=False)
    return None


def _verdict(statement: Json, *, is_certain: bool) -> RuleEffect | None:
    [(kind, content)] = statement.items()
    if kind == "continue":
        return None
    return RuleEffect(_ACTIONS[kind], (content or {}).get("target", ""), is_certain)


def _look_up(verdict_map: Json, sets: _Sets, packet: Packet, *, is_certain: bool) -> RuleEffect | None:
    if _is_other_protocol(verdict_map["key"], packet):
        return None
    data = verdict_map["data"]
    elements = sets.get(data) if isinstance(data, str) else data["set"]
    if elements is None:
        return RuleEffect(RuleAction.ACCEPT, is_certain=False)
    for key, verdict in elements:
        result = _contains(key, verdict_map["key"], sets, packet)
        if result is None:
            return RuleEffect(RuleAction.ACCEPT, is_certain=False)
        if result:
            return _verdict(verdict, is_certain=is_certain)
    return None


def _matches(condition: Json, sets: _Sets, packet: Packet) -> bool | None:
    if _is_other_protocol(condition["left"], packet):
        return False
    result = _contains(condition["right"], condition["left"], sets, packet)
    return {"==": result, "in": result, "!=": negate(result)}.get(condition["op"])


def _is_other_protocol(expression: Json, packet: Packet) -> bool:
    header = expression.get("payload", {}).get("protocol")
    return header in _PROTOCOL_HEADERS and not is_protocol(packet, header)


def _contains(pattern: Any, expression: Json, sets: _Sets, packet: Packet) -> bool | None:
    """Return whether the packet's value of an expression is in a set, is in a range, or equals a value."""
    match pattern:
        case list(elements) | {"set": list(elements)}:
            return any_of(_contains(element, expression, sets, packet) for element in elements)
        case {"elem": {"val": element}} | {"set": element}:
            return _contains(element, expression, sets, packet)
        case str() if pattern.startswith("@"):
            return _contains(sets[pattern], expression, sets, packet) if pattern in sets else None
    match expression:
        case {"payload": {"protocol": "ip", "field": "protocol"}} | {"meta": {"key": "l4proto"}}:
            return None if isinstance(pattern, dict) else is_protocol(packet, pattern)
        case {"payload": {"protocol": "ip", "field": "saddr"}}:
            return _has_address(pattern, packet.source)
        case {"payload": {"protocol": "ip", "field": "daddr"}}:
            return _has_address(pattern, packet.destination)
        case {"payload": {"field": "dport"}} if packet.protocol is not IpProtocol.VRRP:
            return _has_port(pattern, packet.port)
        case {"meta": {"key": "iif" | "iifname"}}:
            return _has_interface(pattern, packet.incoming)
        case {"meta": {"key": "oif" | "oifname"}}:
            return _has_interface(pattern, packet.outgoing)
        case {"meta": {"key": "nfproto"}} if isinstance(pattern, str):
            return pattern == "ipv4"
        case {"ct": {"key": "state"}} if pattern in ("new", "established", "related", "invalid"):
            return bool(pattern == ("established" if packet.is_answer else "new"))
        case {"ct": {"key": "status"}} if pattern == "dnat":
            return packet.is_translated
    return None


def _has_address(pattern: Any, address: IPv4Address | None) -> bool | None:
    if address is None:
        return None
    match pattern:
        case str():
            return address == IPv4Address(pattern)
        case {"prefix": {"addr": first, "len": length}}:
            return address in IPv4Network((first, length), strict=False)
        case {"range": [first, last]}:
            return IPv4Address(first) <= address <= IPv4Address(last)
    return None


def _has_port(pattern: Any, port: int | None) -> bool | None:
    if port is None:
        return None
    match pattern:
        case int():
            return port == pattern
        case {"range": [int(first), int(last)]}:
            return first <= port <= last
    return None


def _has_interface(pattern: Any, name: str | None) -> bool | None:
    if name is None or not isinstance(pattern, str):
        return None
    return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern
