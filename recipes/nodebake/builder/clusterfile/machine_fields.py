"""Parse the texts of a machine's settings. Each function returns a value, or raises Malformed with a remedy."""

import re
from fnmatch import fnmatchcase
from pathlib import PurePosixPath
from typing import Final

from nodebake.builder.clusterfile.fields import Malformed, quantity
from nodebake.builder.model.machine import UNIT_FOLDER
from nodebake.builder.util.portable_yaml import AmbiguousScalar
from nodebake.protocol.artifacts.installer_settings import SMALLEST_DISK
from nodebake.protocol.kubernetes.quantities import to_bytes

# The rest of the file system belongs to the operating system, which may be read-only.
_FOLDERS: Final = ("/etc/", "/opt/", "/usr/local/", "/var/lib/kubelet/seccomp/")
# Remedy -> patterns of the paths that Nodebake or cloud-init writes
_OWNED: Final = {
    "Use operatingSystem.sysctls.": "/etc/sysctl.conf /etc/sysctl.d/*",
    "Use operatingSystem.kernelModules.": "/etc/modules /etc/modules-load.d/*",
    "Use operatingSystem.trustedCAs.": "/etc/ssl/certs/* /usr/local/share/ca-certificates/*",
    "Use access.machineUsers.": (
        "/etc/passwd /etc/shadow /etc/group /etc/gshadow /etc/sudoers /etc/sudoers.d/90-cloud-init-*"
    ),
    "Use registries.": "/etc/containerd/certs.d/*",
    "Use access.sshHostKeys.": "/etc/ssh/ssh_host_*",
    "Use machineNetwork.": (
        "/etc/hostname /etc/resolv.conf /etc/netplan/* /etc/network/interfaces* /etc/systemd/network/*cloud-init*"
        " /etc/systemd/timesyncd.conf.d/*"
    ),
    "Put your settings into a file /etc/containerd/conf.d/NAME.toml.": "/etc/containerd/config.toml",
    "Use the keys under kubelet and kubernetes.": (
        "/etc/kubernetes/* /etc/etcd/* /etc/systemd/system/kube-* /etc/systemd/system/kubelet.*"
        " /etc/systemd/system/etcd.*"
    ),
    "Choose another path.": (
        "*nodebake* /etc/cloud/* /etc/crictl.yaml /etc/fstab /etc/keepalived/* /etc/machine-id"
        " /etc/cni/net.d/*flannel* /etc/systemd/logind.conf.d/99-kubelet.conf /etc/systemd/system/*.wants/*"
        " /etc/systemd/system/api-balancer.* /etc/systemd/system/api-vip.* /etc/systemd/system/containerd.service"
        " /etc/systemd/system/flanneld.* /etc/systemd/system/network-policies.* /etc/systemd/system/policy-token.*"
    ),
}


def file_path(text: str) -> str:
    """Parse the path of one of the operator's files on a machine."""
    # The agent's temporary copy of a file has a name that begins with a dot, and is five characters longer.
    if len(text) > 1024 or not re.fullmatch(r"(/[A-Za-z0-9_][A-Za-z0-9._@:+-]{0,199})+", text):
        remedy = "Write an absolute path like /etc/motd, with letters, digits and ._@:+- only, and no hidden names."
        raise Malformed("this is not a valid file path", remedy)
    if not text.startswith(_FOLDERS):
        raise Malformed(f"cannot write {text}: it is outside {', '.join(_FOLDERS)}", "Choose a path in one of them.")
    names = [text, f"{text}/", *map(str, PurePosixPath(text).parents)]
    for remedy, patterns in _OWNED.items():
        for pattern in patterns.split():
            if pattern.startswith(f"{text}/") or any(fnmatchcase(name, pattern) for name in names):
                raise Malformed(f"cannot write {text}: Nodebake manages this path", remedy)
    return text


def permissions(text: object) -> int:
    if isinstance(text, AmbiguousScalar) and text.meaning == "an octal number":
        text = text.raw
    if not isinstance(text, str):  # Talos writes 0644 as 420, so quotes alone would not correct the value
        raise Malformed("the mode must be a string", 'Write an octal mode in quotes, like "0644" or "0755".')
    if not re.fullmatch("(0o?)?[4-7][0145][0145]", text):
        remedy = 'Write an octal mode like "0644" or "0755", with which root can read and only root can write.'
        raise Malformed("Nodebake does not allow this file mode", remedy)
    return int(text, 8)


def service(text: str) -> str:
    """Parse the name of a systemd service, and return it with its suffix."""
    if not re.fullmatch("[A-Za-z0-9][A-Za-z0-9._@-]{0,199}", text):
        raise Malformed("this is not a valid service name", "Use a value like containerd or rsyslog.service.")
    if re.search(r"\.(target|mount|socket|timer|path|slice)$", text) or text.startswith("nodebake-"):
        raise Malformed(f"an update cannot restart {text}", "Name the service that reads the file.")
    return f"{text.removesuffix('.service')}.service"


def unit(text: str) -> str:
    """Parse the name of a systemd unit that the operator enables."""
    word = "[A-Za-z0-9][A-Za-z0-9._:-]{0,89}"
    if not re.fullmatch(rf"{word}(@{word})?\.(service|timer|socket|path|mount|automount)", text):
        raise Malformed(
            "this is not a valid unit name", "Write it with its suffix, like inventory.timer, and without escapes."
        )
    try:
        file_path(f"{UNIT_FOLDER}/{text}")
    except Malformed:
        raise Malformed(f"cannot enable {text}: this name is reserved for Nodebake", "Remove or rename it.") from None
    return text


def sysctl_name(text: str) -> str:
    if not re.fullmatch(r"(abi|debug|dev|fs|kernel|net|sunrpc|user|vm)(\.[A-Za-z0-9_-]{1,64}){1,8}", text):
        raise Malformed("this is not a valid kernel parameter name", "Use a value like net.core.rmem_max, with dots.")
    return text


def sysctl_value(value: object) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int) or not re.fullmatch("[!-~][ -~]*", str(value)):
        raise Malformed("this is not a valid kernel parameter value", "Write a number, or one line in quotes.")
    return str(value)


def kernel_module(text: str) -> str:
    if not re.fullmatch("[A-Za-z0-9][A-Za-z0-9_-]{0,54}", text):
        remedy = (
            "Use a value like nvme_tcp. Put its options into a file in /etc/modprobe.d, with operatingSystem.files."
        )
        raise Malformed("this is not a valid kernel module name", remedy)
    return text


def debian_package(text: str) -> str:
    if text.endswith(".deb") and text.isprintable():
        return text
    # apt reads a final "-" as a request to remove the package.
    if not re.fullmatch("[a-z0-9][a-z0-9+.-]{0,98}[a-z0-9+]", text):
        raise Malformed("this is not a valid Debian package name", "Use a value like nvme-cli or debs/agent.deb.")
    if text.startswith("linux-image-"):
        remedy = "Remove it. For another kernel, set operatingSystem.kernel: realtime or backports."
        raise Malformed(f"cannot add {text}: the image has only one kernel", remedy)
    if text.endswith("dkms"):
        raise Malformed(f"cannot add {text}: the build compiles no modules", "Add compiled modules as a .deb file.")
    return text


def device(text: str) -> str:
    if len(text) > 255 or not re.fullmatch(r"/dev(/[A-Za-z0-9][A-Za-z0-9._:@+-]*)+", text):
        raise Malformed("this is not a valid disk path", "Use a value like /dev/disk/by-path/pci-0000:3b:00.0-nvme-1.")
    return text


def _bytes(text: str) -> int:
    """Parse a quantity such as 100Gi, and return bytes."""
    return int(to_bytes(quantity(text)))


def file_size(text: str) -> int:
    """Parse the size limit of a file, such as 4000M or 4000MB, and return bytes."""
    size = _bytes(text)
    if size < 10**6:
        raise Malformed("this limit is below one megabyte", "Use a value like 4000M.")
    if size == 4 << 30:
        raise Malformed("a file of 4Gi is one byte too large for FAT32", "Write 4095Mi.")
    return size


def disk_size(text: str) -> int:
    """Parse the size of a system disk, and return bytes."""
    size = _bytes(text)
    if size < SMALLEST_DISK:
        raise Malformed("the operating system needs a larger disk", f"Write at least {SMALLEST_DISK >> 30}Gi.")
    return size


def password_hash(text: str) -> str:
    """Parse a hash of yescrypt or sha512crypt, as crypt(5) describes them. The error never quotes the text."""
    digit = "[./A-Za-z0-9]"
    yescrypt = rf"\$y\${digit}+\${digit}{{1,86}}\${digit}{{43}}"
    sha512crypt = rf"\$6\$(rounds=[1-9][0-9]+\$)?{digit}{{1,16}}\${digit}{{86}}"
    if not re.fullmatch(f"{yescrypt}|{sha512crypt}", text):
        raise Malformed(
            "this is not a password hash of yescrypt ($y$) or SHA-512 ($6$)",
            "Write the output of: mkpasswd -m yescrypt, or openssl passwd -6",
        )
    return text


def console_password(value: object) -> bool | str:
    """Parse true, false or a password hash."""
    if isinstance(value, bool):
        return value
    if not isinstance(value, str):
        raise Malformed("the value is not true, false or a password hash", "Write true for generated passwords.")
    return password_hash(value)
