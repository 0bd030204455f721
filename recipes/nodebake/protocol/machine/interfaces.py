"""List the physical network interfaces, and compare them with the `ethernets` of a netplan configuration."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple

from nodebake.protocol.machine.netplan import AUTOMATIC_CARD, GROUPS, devices, is_on

NEGOTIATION_SECONDS = 10
_RANDOM_ADDRESS = "1"  # NET_ADDR_RANDOM in linux/netdevice.h


class Interface(NamedTuple):
    """A wired network interface.

    Attributes:
        mac: The permanent address, or an empty text if the kernel invents an address at each start.
        other_names: Its alternative names, which netplan accepts too.
    """

    name: str
    mac: str
    has_link: bool
    driver: str = ""
    is_usb: bool = False
    other_names: Sequence[str] = ()

    def __str__(self) -> str:
        link = "link" if self.has_link else "no link"
        return f"{self.name:15} {self.mac or 'random MAC':17}  {link:7}  {self.driver}{' (USB)' * self.is_usb}"

    @property
    def selector(self) -> str:
        """The line of a [Match] section that selects this interface, see systemd.network(5)."""
        return f"PermanentMACAddress={self.mac}" if self.mac else f"Name={self.name}"

    def is_selected(self, selector: str) -> bool:
        return selector in (self.selector, f"Name={self.name}")

    def matches(self, match: Mapping[str, Any]) -> bool:
        """Return whether this interface meets netplan's `match`."""
        drivers = match.get("driver", "*")
        return (
            any(fnmatchcase(name, match.get("name", "*")) for name in (self.name, *self.other_names))
            and any(fnmatchcase(self.driver, driver) for driver in ([drivers] if isinstance(drivers, str) else drivers))
            and match.get("macaddress", self.mac).lower() == self.mac
        )


def scan(root: Path, *, bring_up: bool) -> list[Interface]:
    """Return the interfaces in the sysfs below `root`, or raise OSError.

    An interface that is down reports no link. `bring_up` enables such interfaces, and waits for their links.
    """
    folder = root / "sys/class/net"
    down = [link["ifname"] for link in _links(folder) if bring_up and "UP" not in link["flags"]]
    for name in down:
        _ip("link", "set", "dev", name, "addrgenmode", "none")  # no IPv6 address on an unknown network
        _ip("link", "set", "dev", name, "up")
    for _ in range(NEGOTIATION_SECONDS):
        if not any(link["ifname"] in down and "NO-CARRIER" in link["flags"] for link in _links(folder)):
            break
        time.sleep(1)
    return sorted(_interface(folder / link["ifname"], link) for link in _links(folder))


def default_choice(
    network: Mapping[str, Any], interfaces: Sequence[Interface], narrow: Callable[[list[str]], list[str]] = list
) -> dict[str, str]:
    """Return netplan ID -> selector if no interface is named, and only one is suitable. USB may lead to the BMC.

    If several interfaces have a link, `narrow` gets their names, and returns the suitable ones.
    """
    ethernets = network.get("ethernets", {})
    if AUTOMATIC_CARD not in ethernets:
        return {}
    matches = [settings.get("match", {"name": name}) for name, settings in ethernets.items()]
    suitable = [
        item.name for item in interfaces if item.has_link and not item.is_usb and not any(map(item.matches, matches))
    ]
    if len(suitable) > 1:
        suitable = narrow(suitable)
    # By name, as `interface` would, so that the machine keeps its network with a replaced adapter or mainboard.
    # Choices.name_files() keeps another kernel from changing that name.
    return {AUTOMATIC_CARD: f"Name={suitable[0]}"} if len(suitable) == 1 else {}


def problems(network: Mapping[str, Any], interfaces: Sequence[Interface], chosen: Mapping[str, str]) -> dict[str, str]:
    """Return netplan ID -> reason, for each required interface that is missing or has no link.

    One link is enough for a bond or bridge. `chosen` is Choices.interfaces, and a chosen interface needs no link.
    """
    ethernets = network.get("ethernets", {})
    groups = [group.get("interfaces", []) for group in devices(network, GROUPS).values()]
    free = [item for item in interfaces if not any(map(item.is_selected, chosen.values()))]
    links = {}
    for name, settings in ethernets.items():
        if "activation-mode" in settings:  # the interface stays down
            links[name] = [False]
        elif name in chosen:
            links[name] = [True for item in interfaces if item.is_selected(chosen[name])]
        elif name != "lo" and "link" not in settings:  # a virtual function of SR-IOV does not exist yet
            links[name] = [item.has_link for item in free if item.matches(settings.get("match", {"name": name}))]
    reasons = {}
    for name, own_links in links.items():
        members = next((group for group in groups if name in group), [name])
        is_connected = any(any(links.get(member, [True])) for member in members)
        is_spare = is_on(ethernets[name], "optional") and (is_connected or len(members) == 1)
        if is_spare or "activation-mode" in ethernets[name]:
            continue
        match = chosen.get(name) or " ".join(map(str, ethernets[name].get("match", {}).values()))
        expected = f"{name} ({match})" if match else name
        if not own_links and expected == AUTOMATIC_CARD:
            reasons[name] = "no interface is named, and it is unclear which non-USB interface leads to the cluster"
        elif not own_links:
            reasons[name] = f"the interface {expected} is missing"
        elif not is_connected:
            reasons[name] = f"the interface {expected} has no link"
    return reasons


def _ip(*arguments: str) -> str:
    return subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False).stdout


def _links(folder: Path) -> list[dict[str, Any]]:
    names = [path.parent.name for path in folder.glob("*/device") if not path.with_name("phy80211").exists()]
    return [link for link in json.loads(_ip("-json", "link") or "[]") if link["ifname"] in names] if names else []


def _interface(folder: Path, link: Mapping[str, Any]) -> Interface:
    is_random = (folder / "addr_assign_type").read_text().strip() == _RANDOM_ADDRESS
    return Interface(
        name=link["ifname"],
        mac=link.get("permaddr", "" if is_random else link.get("address", "")),
        has_link="LOWER_UP" in link["flags"],
        driver=(folder / "device/driver").resolve().name,
        is_usb=(folder / "device/subsystem").resolve().name == "usb",
        other_names=link.get("altnames", ()),
    )
