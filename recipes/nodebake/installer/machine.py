"""Check that a seed is for this machine and this time. First boot would refuse only after the disk is written."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from nodebake.installer import drivers
from nodebake.installer.policy import REBUILD, refusal
from nodebake.installer.seed import Seed
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine import kernel_memory
from nodebake.protocol.machine.interfaces import Interface, scan

_CLOCK_TOLERANCE = 3600  # seconds: certificates are valid from one hour before the build
_SET_CLOCK = "set the clock in the firmware setup, in UTC"


class Machine(NamedTuple):
    """The identity of a machine.

    Attributes:
        clock: Seconds since 1970.
        unusable: The network and storage controllers without a running driver.
    """

    arch: str
    interfaces: list[Interface]
    serial: str
    clock: float
    memory_mib: int
    unusable: Sequence[drivers.Controller] = ()

    @classmethod
    def observe(cls) -> Machine:
        serial = ""
        with suppress(OSError):
            serial = Path("/sys/class/dmi/id/product_serial").read_text(errors="replace").rstrip("\n")
        arch = "arm64" if os.uname().machine == "aarch64" else "amd64"
        memory_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 20
        return cls(arch, scan(Path("/"), bring_up=True), serial, time.time(), memory_mib, drivers.scan())

    def check_architecture(self, seed: Seed) -> None:
        """Raise AgentError if the seed is for another kind of processor."""
        if seed.settings.arch != self.arch:
            raise _other_machine(seed, "arch", seed.settings.arch, [self.arch])

    def identity_problems(self, seed: Seed) -> dict[str, AgentError]:
        """Return an error for each of the seed's MAC addresses, and for its serial number, that this machine lacks."""
        fields = seed.manifest.fields
        comparisons = (
            ("mac", fields["macs"].split(), [interface.mac for interface in self.interfaces]),
            ("serial", fields["serial"].splitlines(), [self.serial]),
        )
        return {
            value: _other_machine(seed, key, value, actual)
            for key, values, actual in comparisons
            for value in values
            if value not in actual
        }

    def memory_problems(self, seed: Seed, image_bytes: int) -> list[AgentError]:
        """Return an error unless the memory is enough for the role, and for the image that stays in memory."""
        needed_mib = seed.settings.memory_mib + (image_bytes >> 20)
        if self.memory_mib < needed_mib:
            return [refusal(f"it has {self.memory_mib} MiB of memory, but needs {needed_mib} MiB", "add memory")]
        usable_mib = kernel_memory.usable_mib(seed.settings.kernel_args, self.memory_mib)
        reason = f"the kernel arguments leave {usable_mib} MiB of memory, but the system needs {needed_mib} MiB"
        remedy = f"add memory. Or reserve less in operatingSystem.kernelArgs {REBUILD}"
        return [refusal(reason, remedy)] if usable_mib < needed_mib else []

    def clock_problems(self, seed: Seed) -> list[AgentError]:
        """Return an error if the seed is not valid yet, or has expired."""
        built = int(seed.manifest.fields["from"])
        clock = f"\n  Clock: {_date(self.clock)}."
        if self.clock < built - _CLOCK_TOLERANCE:
            servers = " or ".join(seed.settings.ntp)
            remedy = f"wait for the time from {servers}. Or {_SET_CLOCK}" if servers else _SET_CLOCK
            return [refusal(f"its clock is earlier than the build{clock} Built: {_date(built)}", remedy)]
        install_by = int(seed.manifest.fields["until"])
        if seed.settings.expires and self.clock >= install_by:
            remedy = f"build a new ISO: doit rekey {seed.settings.name} && doit. If the clock is wrong, {_SET_CLOCK}"
            return [refusal(f"the ISO has expired{clock} installBy: {_date(install_by)}", remedy)]
        return []

    def wipe_problems(self, seed: Seed) -> list[AgentError]:
        """Return an error if `wipe` no longer applies: the disk may have got another purpose since the build."""
        install_by = int(seed.manifest.fields["until"])
        if not (seed.settings.is_worker and seed.settings.rule.wipe and self.clock >= install_by):
            return []
        reason = f"an expired ISO ignores wipe\n  Clock: {_date(self.clock)}. installBy: {_date(install_by)}"
        return [refusal(reason, f"confirm the disk below. If the clock is wrong, {_SET_CLOCK}")]


def _other_machine(seed: Seed, key: str, expected: str, actual: list[str]) -> AgentError:
    return AgentError(
        "cannot install this machine: the ISO is for another machine\n"
        f"  {seed.settings.name} has the {key} {expected}. This machine has: {', '.join(actual) or 'none'}",
        f"attach this machine's own ISO. Or correct '{key}' in the cluster file, and build again: doit",
    )


def _date(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))
