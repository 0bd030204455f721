"""The hardware and the site address that were chosen on the machine. No artifact has these files, so updates keep them.

A chosen interface keeps its name, because another interface may have the expected name. A drop-in replaces the [Match]
section that netplan generates. The drop-in has no effect once the cluster file stops using that netplan ID.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol.machine.interfaces import Interface

from ..typed_json import Reader, UnreadableRecord

_DISKS = "var/lib/nodebake/chosen-disks.json"
REPLACED = "var/lib/nodebake/replaced-hardware"  # Choices.replaced, one on each line
IGNORE_NETWORK = "var/lib/nodebake/ignore-network"  # Choices.ignores_network
_DROP_IN = "etc/systemd/network/10-netplan-{}.network.d/nodebake-choice.conf"
# udev uses the first file that matches. This one follows netplan's and the operator's, and replaces 99-default.link.
_LINK = "etc/systemd/network/98-nodebake-{}.link"
_KEEP_NAME = "[Match]\n{}\n[Link]\nName={}\nAlternativeNamesPolicy=database onboard slot path mac\n"
_RESET_MATCH = "[Match]\nName=\nDriver=\nPermanentMACAddress=\n"
# netplan would wait for the expected interface at each start, or for no interface at all.
_WAIT_FOR_ANY = {
    "etc/systemd/system/network-online.target.d/nodebake-choice.conf": (
        "[Unit]\nWants=systemd-networkd-wait-online.service\n"
    ),
    "etc/systemd/system/systemd-networkd-wait-online.service.d/nodebake-choice.conf": (
        "[Unit]\nConditionPathIsSymbolicLink=\n[Service]\nExecStart=\n"
        "ExecStart=/usr/lib/systemd/systemd-networkd-wait-online --any --operational-state=routable\n"
    ),
}
DHCP = "dhcp"  # in place of a site address
SITE = "var/lib/nodebake/chosen-address.json"  # Choices.site


class SiteAddress(NamedTuple):
    """A machine's place in the site's network. It replaces the site address and the gateway of the cluster file.

    Attributes:
        address: An address with its prefix length, or DHCP.
        gateway: The default gateway, or "".
        virtual_ip: The address that replaces kubernetes.virtualIP, or "".
    """

    address: str
    gateway: str = ""
    virtual_ip: str = ""

    def __str__(self) -> str:
        values = {"site address": self.address, "gateway": self.gateway, "virtual IP": self.virtual_ip}
        return ", ".join(f"{name} {value}" for name, value in values.items() if value)


class ChosenDisks(NamedTuple):
    """The part of Choices that concerns disks."""

    disks: Mapping[str, str]
    system_disks: Sequence[str]


SITE_FILE = Reader(SiteAddress, f"/{SITE}", "Choose the machine's address again with `sudo nodebake address`")
DISKS_FILE = Reader(
    ChosenDisks, f"/{_DISKS}", f"Make sure that the cluster file names this machine's disks, and run: sudo rm /{_DISKS}"
)


def read_site(root: Path) -> SiteAddress | None:
    """Return the chosen site address, if any. Raise UnreadableRecord or OSError."""
    return SITE_FILE.read(root / SITE)


def read_disks(root: Path) -> ChosenDisks:
    """Return the chosen disks. Raise UnreadableRecord or OSError."""
    return DISKS_FILE.read(root / _DISKS) or ChosenDisks({}, ())


class Choices(NamedTuple):
    """The differences between a machine and its entry in the cluster file.

    Attributes:
        interfaces: netplan ID -> a line for [Match], such as Interface.selector.
        disks: `device` of a data disk -> the device that takes its place.
        system_disks: Descriptions of the disks that were chosen for the operating system.
        replaced: The MAC addresses and the serial number of the hardware that this machine has replaced.
        site: The result of `nodebake address`. The installer does not choose it, so files() leaves it out.
        ignores_network: The operator has overridden the network check, so first boot does not stop either.
    """

    interfaces: Mapping[str, str] = {}
    disks: Mapping[str, str] = {}
    system_disks: Sequence[str] = ()
    replaced: Sequence[str] = ()
    site: SiteAddress | None = None
    ignores_network: bool = False

    @classmethod
    def read(cls, root: Path) -> Choices:
        """Return the choices of the machine at `root`. Leave out a choice that is unreadable.

        The machine has to boot nevertheless. read_site() and read_disks() raise an error instead.
        """
        interfaces = {}
        for file in sorted(root.glob(_DROP_IN.format("*"))):
            name = file.parent.name.removeprefix("10-netplan-").removesuffix(".network.d")
            with suppress(OSError, ValueError, IndexError):
                interfaces[name] = file.read_text().split()[-1]
        replaced: Sequence[str] = ()
        with suppress(OSError, ValueError):
            replaced = (root / REPLACED).read_text().splitlines()
        site = None
        with suppress(OSError, UnreadableRecord):
            site = read_site(root)
        disks = ChosenDisks({}, ())
        with suppress(OSError, UnreadableRecord):
            disks = read_disks(root)
        ignores_network = False
        with suppress(OSError):
            ignores_network = (root / IGNORE_NETWORK).exists()
        return cls(interfaces, disks.disks, disks.system_disks, replaced, site, ignores_network)

    def files(self) -> dict[str, bytes]:
        """Return path below the root directory -> content, in the order in which to write them."""
        texts = dict(_WAIT_FOR_ANY) if self.interfaces else {}
        texts |= {_DROP_IN.format(name): f"{_RESET_MATCH}{selector}\n" for name, selector in self.interfaces.items()}
        if self.disks or self.system_disks:
            texts[_DISKS] = json.dumps(ChosenDisks(self.disks, self.system_disks)._asdict(), indent=1)
        if self.replaced:
            texts[REPLACED] = "".join(f"{value}\n" for value in self.replaced)
        if self.ignores_network:
            texts[IGNORE_NETWORK] = ""
        return {path: text.encode() for path, text in texts.items()}

    def name_files(self, present: Sequence[Interface]) -> dict[str, str]:
        """Return path -> systemd.link(5) file, with which an interface that is chosen by name keeps that name."""
        return {
            _LINK.format(identifier): _KEEP_NAME.format(interface.selector, interface.name)
            for identifier, selector in self.interfaces.items()
            for interface in present
            if interface.mac and selector == f"Name={interface.name}"
        }

    def describe(self) -> list[str]:
        """Return one line for each choice."""
        lines = [f"interface {name}: {selector.partition('=')[2]}" for name, selector in self.interfaces.items()]
        lines += [f"data disk {expected}: {device}" for expected, device in self.disks.items()]
        lines += [f"replaces the hardware with {value}" for value in self.replaced]
        lines += [str(self.site)] if self.site else []
        return lines + [f"system disk, at installation: {disk}" for disk in self.system_disks]
