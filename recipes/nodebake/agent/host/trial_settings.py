"""Undo what GRUB and the initrd set up for the trial of a slot. The machine may run for months after that start."""

from __future__ import annotations

import logging

from nodebake.protocol.machine.kernel_memory import split

from .system import System, run

log = logging.getLogger(__name__)

LOCKUP_SYSCTL = "kernel.softlockup_panic"


def usual_lockup_value(kernel_args: str) -> str:
    """Return the value of LOCKUP_SYSCTL with which the operator's kernel arguments start outside a trial."""
    return dict(map(split, kernel_args.split())).get(f"sysctl.{LOCKUP_SYSCTL}", "0")


def undo(system: System, kernel_args: str) -> None:
    """Return to the operator's kernel arguments, sysctls and modules. Failures are only logged."""
    arguments = dict(map(split, kernel_args.split()))
    values = {"/proc/sys/kernel/softlockup_panic": usual_lockup_value(kernel_args)}
    if "ignore_loglevel" not in arguments:
        values["/sys/module/printk/parameters/ignore_loglevel"] = arguments.get("printk.ignore_loglevel", "N")
    for path, value in values.items():
        try:
            system.path(path).write_text(value)
        except OSError as error:
            log.warning("%s keeps the trial's value until the next reboot: %s", path, error.strerror)
    for command in (
        ["/usr/lib/systemd/systemd-sysctl", f"--prefix={LOCKUP_SYSCTL}"],
        ["modprobe", "--remove", "softdog"],  # its next user would get the trial's timeout
        ["/usr/lib/systemd/systemd-modules-load"],  # kernelModules may name softdog
    ):
        result = run(command, seconds=60, errors=True)
        if result.code != 0:
            log.warning("cannot clean up after the trial: %s", result.error or result.text.strip())
