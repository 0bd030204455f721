"""Describe a machine's hardware: as a list, and as an entry for the cluster file."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Callable, Sequence

from nodebake.installer.console import wrap
from nodebake.installer.disks import Content, Disk
from nodebake.installer.machine import Machine
from nodebake.installer.policy import Policy
from nodebake.protocol.artifacts.installer_settings import DiskRule


def listing(machine: Machine, disks: Sequence[Disk], remark: Callable[[Disk], str] = lambda _: "") -> str:
    """Return the memory, interfaces, disks and unusable controllers. `remark` may say why a disk is ruled out."""
    lines = [f"This machine has {machine.memory_mib} MiB of memory, and these interfaces and disks:"]
    lines += [f"  {interface}" for interface in machine.interfaces]
    for disk in disks:
        if (disk.content, disk.label) != (Content.MEDIA, "cidata"):
            lines.append(f"  {disk}: {disk.summary}" + (f" [{remark(disk)}]" if remark(disk) else ""))
            lines += [f"     {disk.port}"] if disk.port else []
    if machine.unusable:
        lines.append("These network or storage controllers cannot be used:")
        lines += [f"  {controller}" for controller in machine.unusable]
        remedies = dict.fromkeys(controller.remedy for controller in machine.unusable)
        lines += [f"  -> {remedy}. Then build again: doit" for remedy in remedies]
    return "\n".join(lines)


def node_entry(machine: Machine, disks: Sequence[Disk]) -> str:
    """Return YAML for `nodes`, with the first interface that has a link, and the smallest internal disk."""
    lines = ["- name: NAME", "  role: ROLE", "  address: ADDRESS", f"  arch: {machine.arch}"]
    if machine.serial and machine.serial == machine.serial.strip():
        lines.append(f"  serial: {json.dumps(machine.serial)}")
    if interface := min(machine.interfaces, key=lambda item: (item.is_usb, not item.has_link), default=None):
        lines += [f'  mac: "{interface.mac}"'] if interface.mac else []
        lines.append(f"  machineNetwork: {{interface: {interface.name}}}")
    policy = Policy(disks, DiskRule(), data_disks=(), owner="")
    if disk := min((disk for disk in disks if not policy.exclusion(disk)), key=lambda disk: disk.size, default=None):
        is_unique = disk.serial and [other.serial for other in disks].count(disk.serial) == 1
        rule = f"serial: {json.dumps(disk.serial)}" if is_unique else f'path: "{disk.port or disk.path}"'
        lines += ["  operatingSystem:", f"    installDisk: {{{rule}}}"]
    comment = "\n".join(wrap(listing(machine, disks), margin=2))
    return "\n".join([*lines, textwrap.indent(comment, "# ")])
