"""Read the table `filter` of iptables, in the format of iptables-save(8). nft cannot print most of its rules."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from .rules import Chain, FilterTable, Packet, RuleAction, RuleEffect, is_protocol, negate

_ACTIONS = {
    "ACCEPT": RuleAction.ACCEPT,
    "DROP": RuleAction.DROP,
    "REJECT": RuleAction.DROP,
    "RETURN": RuleAction.RETURN,
}
_JUMPS = {"-j": RuleAction.JUMP, "-g": RuleAction.GOTO}
_TARGETS_WITHOUT_VERDICT = {"LOG", "NFLOG", "MARK", "CONNMARK", "TCPMSS"}
# The extensions that have no condition except for their options.
_PLAIN_EXTENSIONS = {"tcp", "udp", "multiport", "conntrack", "state", "comment"}


class _Option(NamedTuple):
    name: str
    value: str
    is_negated: bool


def parse(program: str, text: str) -> FilterTable:
    """Parse the output of `PROGRAM-save -t filter`.

    Raises:
        ValueError: A line has an unknown format.
    """
    chains: dict[str, Chain] = {}
    for line in text.splitlines():
        if line.startswith(":"):
            name, policy, _ = line[1:].split()
            chains[name] = Chain() if policy == "-" else Chain(name.lower(), _ACTIONS[policy])
        elif line.startswith("-A "):
            _, name, *words = shlex.split(line)
            chains[name].rules.append(partial(_effect, _options(words), chains.keys()))
    return FilterTable(program, "filter", chains)


def _options(words: list[str]) -> list[_Option]:
    """Return the options of a rule, each with its last value."""
    options: list[_Option] = []
    for previous, word in zip(["", *words], words, strict=False):
        if previous == "--comment" or word == "!":
            continue
        if word.startswith("-"):
            options.append(_Option(word, "", is_negated=previous == "!"))
        else:
            options[-1] = options[-1]._replace(value=word)
    return options


def _effect(options: list[_Option], chain_names: Collection[str], packet: Packet) -> RuleEffect | None:
    is_certain = True
    for option in options:
        if option.name not in _JUMPS:
            result = _matches(option, packet)
            if option.is_negated:
                result = negate(result)
            if result is False:
                return None
            is_certain &= result is True
        elif option.value in chain_names:
            return RuleEffect(_JUMPS[option.name], option.value, is_certain)
        elif option.value in _ACTIONS:
            return RuleEffect(_ACTIONS[option.value], is_certain=is_certain)
        elif option.value in _TARGETS_WITHOUT_VERDICT:
            return None
        else:
            return RuleEffect(RuleAction.ACCEPT, is_certain=False)
    return None


def _matches(option: _Option, packet: Packet) -> bool | None:
    match option.name:
        case "--comment":
            return True
        case "-m" if option.value in _PLAIN_EXTENSIONS:
            return True
        case "-p":
            return is_protocol(packet, option.value)
        case "-s":
            return _has_address(option.value, packet.source)
        case "-d":
            return _has_address(option.value, packet.destination)
        case "-i":
            return _has_interface(option.value, packet.incoming)
        case "-o":
            return _has_interface(option.value, packet.outgoing)
        case "--dport" | "--dports":
            return _has_port(option.value, packet.port)
        case "--state" | "--ctstate":
            states = option.value.split(",")
            state = "ESTABLISHED" if packet.is_answer else "NEW"
            if state in states or ("DNAT" in states and packet.is_translated):
                return True
            return None if "UNTRACKED" in states else False
    return None


def _has_address(network: str, address: IPv4Address | None) -> bool | None:
    return None if address is None else address in IPv4Network(network, strict=False)


def _has_interface(pattern: str, name: str | None) -> bool | None:
    if name is None:
        return None
    return name.startswith(pattern[:-1]) if pattern.endswith("+") else name == pattern


def _has_port(ranges: str, port: int | None) -> bool | None:
    if port is None:
        return None
    limits = [text.split(":") for text in ranges.split(",")]
    return any(int(limit[0]) <= port <= int(limit[-1]) for limit in limits)
