"""Parse and merge operatingSystem.kernelArgs. See Linux's kernel-parameters.txt, and kernel-command-line(7)."""

import re
from collections.abc import Sequence
from typing import Final

from nodebake.builder.clusterfile.fields import Malformed

MAX_LENGTH: Final = 900  # characters. The kernel reads 2,047, including Nodebake's own arguments
_ARGUMENT: Final = r"([A-Za-z]|\d\w*\.)[\w.-]*(=[\w.,:;=+/@!$%^-]*)?"
_CONSOLE: Final = r"console=(tty0|hvc\d|tty(S|AMA)\d\d?(,(9600|19200|38400|57600|115200)(n8r?)?)?)"
_MODULES: Final = "loop|squashfs|overlay|softdog|v?fat|ext4|xfs|isofs|efivarfs|dm_mod|dm_crypt|md_mod|raid1"
# Reason -> pattern of a name, or of a whole argument. The kernel treats "-" like "_".
_REFUSED: Final = {
    "Nodebake finds and mounts the system itself": (
        r"nodebake.*|.*\bnodebake\.\w+=.*|root(flags|fstype|hash)?|r[ow]|(rd)?init|(no)?initrd"
        r"|luks.*|fstab|mount\.usr.*|systemd\.volatile"
    ),
    "a failed boot must not wait for an operator": (
        r"panic|softlockup_panic|softdog\..*|fsck\.repair|systemd\.(watchdog_device|crash_action)"
    ),
    "the machine would not start its services": r"single|[sS]|emergency|rescue|systemd\.(unit|run|confirm_spawn)",
    "it asks for a root shell without a password": r"(systemd\.)?break|shell|systemd\.(debug|crash)_shell",
    "the ISO configures the machine": r"ds|ci\..*|cloud_.*|network_config|ip6?|systemd\.(hostname|machine_id)",
    "Nodebake needs what this argument turns off": (
        rf"nomodule|noefi|efi=.*noruntime.*|(module_|modprobe\.)blacklist=(.*,)?({_MODULES})(,.*)?"
        r"|systemd\.mask=(nodebake|cloud_|assemble_).*|systemd\.unified_cgroup_hierarchy=(0|no|false|off)"
        r"|cgroup_disable=.*(cpu|memory|pids).*|apparmor=0|(lsm|security)=(?!.*apparmor).*"
    ),
}


def parse(text: object) -> str:
    """Parse one argument, or raise Malformed. GRUB would change quotes and backslashes."""
    if not isinstance(text, str) or not re.fullmatch(_ARGUMENT, text, re.ASCII):
        remedy = 'Write one argument per item, without spaces. Quote an item with a comma: "console=ttyS1,115200".'
        raise Malformed("this is not a kernel argument", remedy)
    argument = text.removeprefix("rd.").replace("-", "_")
    for reason, pattern in _REFUSED.items():
        if re.fullmatch(f"({pattern})(=.*)?", argument):
            raise Malformed(f"cannot pass {text} to the kernel: {reason}", "Remove it.")
    if text.startswith("console=") and not re.fullmatch(_CONSOLE, text):
        raise Malformed("this is not a supported console", 'Use a value like "console=ttyS1,115200", in quotes.')
    return text


def is_serial_console(argument: str) -> bool:
    return argument.startswith(("console=ttyS", "console=ttyAMA"))


def merged(shared: Sequence[str], added: Sequence[str]) -> tuple[str, ...]:
    """Append the arguments of a node or pool to the cluster's. Linux would use only the first serial console."""
    if any(map(is_serial_console, added)):
        shared = [argument for argument in shared if not is_serial_console(argument)]
    return (*shared, *added)
