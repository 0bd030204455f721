"""Report the connections that this machine's firewall drops, with the commands that allow them."""

from __future__ import annotations

import os
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from nodebake.protocol import paths

from ...host.system import System, run
from . import iptables, nftables
from .flows import Flow, Permission
from .rules import FilterTable, Hook, IpProtocol

_RUNBOOK = f"{paths.RUNBOOK}/use-a-host-firewall.md"
# The cluster's own tables. They change with each pod, and that of kube-proxy may have hundreds of thousands of rules.
_OWN_TABLES = ("kube-proxy", "kube-network-policies", "nodebake-policies", "flannel-ipv4", "cni_hostport")
_LEGACY_TABLES = "/proc/net/ip_tables_names"
_UFW_DIRECTIONS = {Hook.INPUT: "allow in", Hook.OUTPUT: "allow out", Hook.FORWARD: "route allow"}


def problems(system: System, flows: Sequence[Flow]) -> list[str]:
    """Return one line for each chain that is certain to drop some of these connections."""
    if os.geteuid() != 0:
        system.record_unreadable("the firewall")
        return []
    lines = []
    for table in _read_tables(system):
        dropped: dict[str, list[Flow]] = defaultdict(list)  # name of a chain -> what the chain drops
        try:
            for flow in flows:
                for chain in table.dropping_chains(flow.packet):
                    dropped[chain].append(flow)
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            system.record_unreadable(f"the firewall's table {table.name}", f"a rule has an unknown form ({error!r})")
            continue
        lines += [_explain(table, chain, chain_flows) for chain, chain_flows in dropped.items()]
    return lines


def _read_tables(system: System) -> Iterator[FilterTable]:
    nft_tables = {table.name: table for table in _read_nft_tables(system)}
    save = _find(system, "iptables-save", "iptables-nft-save")
    if filter_table := save and _read(system, [save, "-t", "filter"], partial(iptables.parse, "iptables")):
        if "ip filter" in nft_tables:
            _merge(filter_table, nft_tables["ip filter"])
        yield filter_table
    if "filter" in (system.text(_LEGACY_TABLES) or "").split():  # otherwise the program would create the table
        command = ["iptables-legacy-save", "-t", "filter"]
        if legacy_table := _read(system, command, partial(iptables.parse, "iptables-legacy")):
            yield legacy_table
    yield from nft_tables.values()


def _read_nft_tables(system: System) -> Iterator[FilterTable]:
    nft = _find(system, "nft", "nft")
    if nft is None:
        return
    for line in run([nft, "list", "tables"]).text.splitlines():
        family, _, name = line.removeprefix("table ").partition(" ")
        if family not in ("ip", "inet") or name in _OWN_TABLES:
            continue
        full_name = f"{family} {name}"
        if table := _read(system, [nft, "--json", "list", "table", family, name], partial(nftables.parse, full_name)):
            yield table


def _merge(from_iptables: FilterTable, from_nft: FilterTable) -> None:
    """Move the chains that both programs have printed to the first table, each rule in its complete form.

    iptables-save silently omits the sets in a rule that nft has written. Such a rule would seem to match all packets.
    """
    for name in from_iptables.chains.keys() & from_nft.chains.keys():
        rules = from_iptables.chains[name].rules
        chain = from_nft.chains[name]
        chain.hook = ""  # otherwise the chain would be reported twice
        if len(rules) == len(chain.rules):  # the chain may have changed between the two commands
            for index, rule in enumerate(chain.rules):
                if nftables.is_native(rule):
                    rules[index] = rule


def _find(system: System, payload_name: str, host_name: str) -> str | None:
    """Return the path of a program. Only the payloads of machines with a kubelet have the programs."""
    path = f"{paths.CURRENT_PAYLOAD}/bin/{payload_name}"
    return str(system.path(path)) if system.exists(path) else shutil.which(host_name)


def _read(system: System, command: list[str], parse: Callable[[str], FilterTable]) -> FilterTable | None:
    result = run(command)
    reason = result.error or f"{' '.join(command)} has failed with exit code {result.code}"
    if result.code == 0 and not result.error:
        try:
            return parse(result.text)
        except (ValueError, LookupError, TypeError) as error:
            reason = f"cannot parse the output of {' '.join(command)} ({error!r})"
    system.record_unreadable("a part of the firewall", reason)
    return None


def _explain(table: FilterTable, chain: str, flows: list[Flow]) -> str:
    hook = flows[0].packet.hook
    permissions = [flow.permission for flow in flows]
    name = f'chain {chain} of the table "{table.name}" in {table.program}'
    persistence = ". Then add the same rules to the firewall's configuration"
    if "ufw-user-input" in table.chains:
        name = "ufw"
        commands = [_ufw_command(hook, permission) for permission in permissions]
        persistence = ""
    elif table.name == "inet firewalld":
        name = "firewalld"
        networks = [permission.source or permission.destination for permission in permissions]
        commands = [f"firewall-cmd --permanent --zone=trusted --add-source={network}" for network in networks]
        commands.append("firewall-cmd --reload")
        persistence = ""
    elif table.program == "nft":
        commands = [f"nft insert rule {table.name} {chain} {_nft_rule(permission)}" for permission in permissions]
    else:
        commands = [f"{table.program} -I {chain} {_iptables_rule(permission)}" for permission in permissions]
        if hook is Hook.FORWARD and "DOCKER-USER" in table.chains:
            name += ", whose policy Docker sets"
            persistence = '. Then set "ip-forward-no-drop": true in /etc/docker/daemon.json, or remove Docker'
    titles = ", ".join(dict.fromkeys(flow.title for flow in flows))
    return (
        f"this machine's firewall ({name}) drops {titles}. To allow them, run as root on this machine:"
        f" {'; '.join(dict.fromkeys(commands))}{persistence}. See {_RUNBOOK}"
    )


def _nft_rule(permission: Permission) -> str:
    words = [f"ip saddr {permission.source}" if permission.source else f"ip daddr {permission.destination}"]
    if permission.protocol and permission.port:
        words.append(f"{permission.protocol.name.lower()} dport {permission.port}")
    elif permission.protocol:
        words.append(f"ip protocol {permission.protocol.value}")
    return " ".join([*words, "accept"])


def _iptables_rule(permission: Permission) -> str:
    words = [f"-s {permission.source}" if permission.source else f"-d {permission.destination}"]
    if permission.protocol and permission.port:
        words.append(f"-p {permission.protocol.name.lower()} --dport {permission.port}")
    elif permission.protocol:
        words.append(f"-p {permission.protocol.value}")
    return " ".join([*words, "-j ACCEPT"])


def _ufw_command(hook: Hook, permission: Permission) -> str:
    command = f"ufw {_UFW_DIRECTIONS[hook]} from {permission.source or 'any'} to {permission.destination or 'any'}"
    if permission.protocol in (IpProtocol.TCP, IpProtocol.UDP):  # ufw 0.36 cannot name VRRP
        command += f" port {permission.port} proto {permission.protocol.name.lower()}"
    return command
