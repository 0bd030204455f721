"""Check that an artifact is for this machine and this time, before anything large is copied."""

from __future__ import annotations

import logging
import re
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine import interfaces, netplan
from nodebake.protocol.machine.choices import REPLACED, Choices
from nodebake.protocol.machine.netplan import AUTOMATIC_CARD

from ...host import files, identity
from ...host.system import System, run
from ..networking import ipv6
from .preflight import unmet

log = logging.getLogger(__name__)

_OWN_ISO = (
    "attach this machine's own ISO, and reboot. Or correct '{}' in the cluster file, and build again: doit."
    f" Only if this hardware replaces that machine: echo '{{}}' | sudo tee -a /{REPLACED}"
)


def choose_default_interface(system: System, node_files: System) -> None:
    """Choose the interface if neither the cluster file nor the installer has done so, as on a disk image."""
    network = netplan.parse(node_files.text(paths.NETWORK))
    if AUTOMATIC_CARD not in network.get("ethernets", {}) or AUTOMATIC_CARD in Choices.read(system.root).interfaces:
        return
    if chosen := interfaces.default_choice(network, _interfaces(system)):
        for name, content in Choices(chosen).files().items():
            files.write_atomic(system.path(name), content, mode=0o644)
        run(["networkctl", "reload"])


def check(system: System, node_files: System) -> None:
    """Compare network cards, serial number, clock and addresses with the node files, or raise InstallError."""
    machine = identity.identity(node_files)
    expected = identity.environment(node_files)
    log.info("checking that this machine is %s", machine.node)
    # `address` of a card in a bond is the bond's MAC address. The card's own address is in perm_hwaddr.
    cards = system.glob("/sys/class/net/*/address") + system.glob("/sys/class/net/*/bonding_slave/perm_hwaddr")
    macs = {(system.text(card) or "").strip() for card in cards}
    replaced = Choices.read(system.root).replaced
    for mac in expected.get("MACS", "").lower().split():
        if mac not in (*macs, *replaced):
            reason = f"no network interface has the MAC address {mac} of {machine.node}"
            raise unmet(ExitCode.WRONG_MAC_ADDRESS, reason, _OWN_ISO.format("mac", mac))
    serial = (system.text("/sys/class/dmi/id/product_serial") or "").rstrip("\n")
    if expected.get("SERIAL", "") not in ("", serial, *replaced):
        reason = f"this machine's serial number is '{serial}', but {machine.node} has '{expected['SERIAL']}'"
        remedy = _OWN_ISO.format("serial", expected["SERIAL"])
        raise unmet(ExitCode.WRONG_SERIAL_NUMBER, f"{reason} in the cluster file", remedy)
    _check_clock(system, machine)
    if address := expected.get("NODE_IP"):  # not the site address, which may belong to another site
        _wait_for_address(system, node_files, address, machine.node)
    if address6 := expected.get("NODE_IP6"):
        _wait_for_ipv6(system, address6, machine.node)


def _check_clock(system: System, machine: identity.Machine) -> None:
    now = datetime.now(UTC)
    if machine.generated and now < machine.generated - timedelta(hours=1):  # certificates are valid from then
        raise unmet(
            ExitCode.CLOCK_BEHIND,
            f"this machine's clock ({now:%c} UTC) is earlier than the build ({machine.generated:%FT%TZ})",
            "set the clock of this machine, in UTC: date -u -s 'YYYY-MM-DD hh:mm'",
        )
    # Control planes and etcd machines can be repaired at any time. After installBy they do not bootstrap a cluster.
    # A worker waits for `nodebake admit`. Nothing admits a load balancer, which would take the API's address at once.
    is_exempt = system.exists(paths.NODE_JSON) or machine.role in ("control-plane", "etcd", "worker")
    if machine.install_by and now >= machine.install_by and not is_exempt:
        raise unmet(
            ExitCode.ARTIFACT_EXPIRED,
            f"the artifact has expired: installBy was {machine.install_by:%FT%TZ}, and the time is {now:%c} UTC",
            "if this time is wrong, set the clock. Otherwise build a new ISO on the build host:"
            f" doit rekey {machine.node} && doit",
        )


def _wait_for_address(system: System, node_files: System, address: str, node: str) -> None:
    for _ in range(20):  # the network may need a few seconds to come up
        if re.search(rf"-- {re.escape(address)}\n */32 host LOCAL", system.text("/proc/net/fib_trie") or ""):
            return
        time.sleep(0.5)
    network = netplan.parse(node_files.text(paths.NETWORK))
    choices = Choices(Choices.read(system.root).interfaces)
    present = _interfaces(system)
    lines = [f"this machine does not have the address {address} of {node}"]
    lines.append(f"expected: {', '.join([*network.get('ethernets', {}), *choices.describe()])}")
    lines += [f"found:    {interface}" for interface in present] or ["found:    no wired interface"]
    lines += interfaces.problems(network, present, choices.interfaces).values()
    raise unmet(
        ExitCode.MISSING_IP_ADDRESS,
        "\n  ".join(lines),
        f"check the cable. For another interface, see {paths.RUNBOOK}/fix-an-installation.md."
        " For a new address, reinstall the machine",
    )


def _wait_for_ipv6(system: System, address: str, node: str) -> None:
    for _ in range(20):
        if ipv6.interface_with(system, address):
            return
        time.sleep(0.5)
    raise unmet(
        ExitCode.MISSING_IP_ADDRESS,
        f"this machine does not have the address {address} of {node}",
        "run `ip -6 address`. If it shows dadfailed, another machine has the address. If it shows nothing, enable IPv6."
        " For a new address, reinstall the machine",
    )


def _interfaces(system: System) -> list[interfaces.Interface]:
    with suppress(OSError):  # the machine's own Linux may lack the program ip
        return interfaces.scan(system.root, bring_up=not system.exists(paths.INSTALLED))
    return []
