"""Check that a seed is for this machine and this time. First boot would refuse only after the disk is written."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from nodebake.installer.seed import Seed
from nodebake.protocol.errors import AgentError

_CLOCK_TOLERANCE = 3600  # seconds: certificates are valid from one hour before the build
_SET_CLOCK = "set the clock in the firmware's setup, in UTC"


class Machine(NamedTuple):
    """The identity of a machine.

    Attributes:
        clock: Seconds since 1970.
    """

    arch: str
    macs: list[str]
    serial: str
    clock: float

    @classmethod
    def observe(cls) -> Machine:
        serial = ""
        with suppress(OSError):
            serial = Path("/sys/class/dmi/id/product_serial").read_text(errors="replace").rstrip("\n")
        cards = [link.parent for link in Path("/sys/class/net").glob("*/device")]
        macs = sorted((card / "address").read_text().strip() for card in cards)
        return cls("arm64" if os.uname().machine == "aarch64" else "amd64", macs, serial, time.time())

    def check_identity(self, seed: Seed) -> None:
        """Raise AgentError if the seed is for another machine."""
        name = seed.settings.name
        fields = seed.manifest.fields
        for key, values, actual in (
            ("arch", [seed.settings.arch], [self.arch]),
            ("mac", fields["macs"].split(), self.macs),
            ("serial", fields["serial"].splitlines(), [self.serial]),
        ):
            if missing := [value for value in values if value not in actual]:
                raise AgentError(
                    "cannot install this machine: the ISO is for another machine\n"
                    f"  {name} has the {key} {missing[0]}. This machine has: {', '.join(actual) or 'none'}",
                    f"attach this machine's own ISO. Or correct '{key}' in the cluster file, and build again: doit",
                )

    def check_clock(self, seed: Seed) -> None:
        """Raise AgentError if the seed is not valid yet, or has expired."""
        built = int(seed.manifest.fields["from"])
        if self.clock < built - _CLOCK_TOLERANCE:
            raise AgentError(
                f"cannot install this machine: its clock is earlier than the build\n  Built: {_date(built)}", _SET_CLOCK
            )
        install_by = int(seed.manifest.fields["until"])
        if seed.settings.expires and self.clock >= install_by:
            raise AgentError(
                f"cannot install this machine: the ISO has expired\n  installBy: {_date(install_by)}",
                f"build a new ISO: doit rekey {seed.settings.name} && doit. If that date is still ahead, {_SET_CLOCK}",
            )


def _date(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))
