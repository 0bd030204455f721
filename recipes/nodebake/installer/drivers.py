"""Find the network and storage controllers that no driver runs. They have no interface or disk that could be listed."""

from __future__ import annotations

import os
import re
from typing import NamedTuple

from nodebake.installer.programs import run

# PCI classes: all mass storage, Ethernet, InfiniBand and Fibre Channel. The image has no wireless drivers on purpose.
_CLASSES = re.compile(r".*\[(01..|0200|0207|0c04)\]")


class Controller(NamedTuple):
    """A PCI device without a running driver.

    Attributes:
        name: The vendor and the model, each with its PCI ID.
        module: The kernel's driver for the device, if it has one. That driver has failed, or is blocked.
    """

    slot: str
    name: str
    module: str = ""

    def __str__(self) -> str:
        state = f"the driver {self.module} did not start" if self.module else "no driver"
        return f"{self.slot} {self.name}: {state}"

    @property
    def remedy(self) -> str:
        if self.module:
            return "check its transceivers and operatingSystem.kernelArgs, or add its firmware to extraPackages"
        if "~bpo" in os.uname().version:
            return "add the vendor's driver to operatingSystem.extraPackages"
        return "set operatingSystem.kernel: backports, which has newer drivers"


def scan() -> list[Controller]:
    """Return the controllers without a running driver."""
    try:
        output = run("lspci", "-vmm", "-nn", "-k")
    except OSError:  # some virtual machines have no PCI bus
        return []
    devices = [dict(re.findall(r"(\w+):\t(.*)", record)) for record in output.split("\n\n")]
    return [
        Controller(device["Slot"], f"{device['Vendor']} {device['Device']}", device.get("Module", ""))
        for device in devices
        if _CLASSES.fullmatch(device.get("Class", "")) and "Driver" not in device
    ]
