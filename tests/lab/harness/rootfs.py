"""Root file systems with Debian, created once and cached: for machines with their own Linux, and for QEMU.

A machine's root is a minimal Debian with cloud-init, as an operator would install it. It lacks the programs that the
artifact must bring, such as HAProxy, conntrack and nftables.
"""

import hashlib
import json
import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.host import LAB, Argument, LabError
from nodebake.builder.model.cluster import Arch
from nodebake.builder.util.locks import locked

PROGRAMS = {"apt-get": "apt", "mmdebstrap": "mmdebstrap"}  # program -> Debian package
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_MACHINE = (
    "apparmor",
    "ca-certificates",
    "cloud-init",
    "dbus",
    "e2fsprogs",
    "init",
    "iproute2",
    "iputils-ping",
    "kmod",
    "libpam-systemd",
    "openssh-server",
    "openssl",
    "sudo",
    "systemd-resolved",
    "systemd-sysv",
    "systemd-timesyncd",
    "udev",
)
_OPTIONS = (
    "--mode=root",
    "--format=directory",
    f"--keyring={KEYRING}",
    '--aptopt=APT::Install-Recommends "false"',
    '--aptopt=Acquire::Check-Valid-Until "false"',  # the build host's mirror may be an old snapshot
    "--dpkgopt=path-exclude=/usr/share/man/*",
    "--dpkgopt=path-exclude=/usr/share/doc/*",
    "--dpkgopt=path-exclude=/usr/share/locale/*",
)
_MACHINE_OPTIONS = (
    *_OPTIONS,
    "--variant=minbase",
    '--customize-hook=chroot "$1" systemctl --quiet enable systemd-networkd',
    # Remove what must be unique to each machine, as Debian's cloud images do.
    '--customize-hook=rm -f "$1"/etc/ssh/ssh_host_* "$1"/etc/hostname "$1"/etc/resolv.conf',
    '--customize-hook=: > "$1"/etc/machine-id',
    '--customize-hook=ln -s ../run/systemd/resolve/stub-resolv.conf "$1"/etc/resolv.conf',
)


@dataclass(frozen=True, slots=True)
class Root:
    """The definition of a root file system: Debian packages, mmdebstrap's options, and Debian's release."""

    packages: tuple[str, ...]
    options: tuple[str, ...]
    suite: str = "trixie"


# Containers use systemd-networkd without netplan: netplan matches a card's permanent MAC address, and a veth has none.
CONTAINER = Root(_MACHINE, _MACHINE_OPTIONS)
# The same as Debian's cloud images: with netplan, the cloud kernel, and the tools that grow the disk at first boot.
VIRTUAL = Root(
    (
        *_MACHINE,
        "cloud-guest-utils",
        "fdisk",
        "initramfs-tools",
        "linux-image-cloud-amd64",
        "netplan.io",
    ),
    _MACHINE_OPTIONS,
)
# An operator's computer: Debian's standard kernel and kernel settings, and the packages that the tutorial needs.
COMPUTER = Root(
    (
        *(package for package in VIRTUAL.packages if not package.startswith("linux-image")),
        "curl",
        "libarchive-tools",
        "linux-image-amd64",
        "linux-sysctl-defaults",
        "nftables",
        "procps",
        "systemd-container",
    ),
    _MACHINE_OPTIONS,
)
# QEMU comes from Debian 13 too, not from the host: versions before 10 take minutes for what takes this one seconds.
EMULATOR: Mapping[Arch, Root] = {
    "amd64": Root(("qemu-system-x86", "qemu-utils", "libfaketime"), (*_OPTIONS, "--variant=extract")),
    "arm64": Root(("qemu-system-arm", "qemu-utils", "libfaketime"), (*_OPTIONS, "--variant=extract")),
}
FIRMWARE: Mapping[Arch, Root] = {  # UEFI firmware for QEMU
    "amd64": Root(("ovmf",), (*_OPTIONS, "--variant=extract")),
    "arm64": Root(("qemu-efi-aarch64",), (*_OPTIONS, "--variant=extract")),
}
KERNEL = Root(("busybox-static", "linux-image-amd64"), (*_OPTIONS, "--variant=extract"))
NFS_SERVER = Root(("base-files", "netbase", "nfs-ganesha", "nfs-ganesha-mem"), (*_OPTIONS, "--variant=extract"))
# For the images of the conformance tests.
NETWORK_CLIENTS = Root(
    ("bind9-dnsutils", "curl", "iproute2", "netcat-openbsd", "nginx", "procps", "socat", "wget"),
    (*_OPTIONS, "--variant=essential"),
)
STATIC_TOOLS = Root(("bash-static", "busybox-static", "catatonit"), (*_OPTIONS, "--variant=extract"))
OPENSCAP = Root(("openscap-scanner",), (*_OPTIONS, "--variant=extract"))
# Debian 13's own package is older than the CIS benchmark for Debian 13.
# When Debian replaces this version, update it together with .github/AUDITING.md.
SCAP_CONTENT = Root(("ssg-debian=0.1.82-*",), (*_OPTIONS, "--variant=extract"), "forky")


def obtain(root: Root = CONTAINER, folder: Path = LAB / "rootfs", mirror: str | None = None) -> Path:
    """Return the path of a root file system: folder/<digest of its definition>.

    The first call creates it, which takes about a minute. Machines never write to it.

    Args:
        mirror: The URL of a Debian mirror. None tries the mirrors of the build host's APT.

    Raises:
        LabError: No mirror has this release of Debian.
    """
    definition = json.dumps([root.suite, root.packages, root.options]).encode()
    target = folder / hashlib.sha256(definition).hexdigest()[:16]
    with locked(folder / "lock"):
        if not target.exists():
            _create(root, target, [mirror] if mirror else mirrors())
    return target


def _create(root: Root, target: Path, candidates: Sequence[str]) -> None:
    part = target.with_suffix(".part")
    errors = []
    for mirror in candidates:
        shutil.rmtree(part, ignore_errors=True)
        command: list[Argument] = [
            "mmdebstrap",
            *root.options,
            f"--include={','.join(root.packages)}",
            root.suite,
            part,
            f"deb {mirror} {root.suite} main",
        ]
        result = host.run(command, check=False, timeout=1800)
        if result.returncode == 0:
            part.rename(target)
            return
        messages = re.findall(r"^E: .*", result.stderr, re.MULTILINE)
        errors.append(f"{mirror}: {'; '.join(messages) or result.stderr[-500:]}")
    shutil.rmtree(part, ignore_errors=True)
    raise LabError(
        f"cannot install Debian ({root.suite}) for the lab's machines: "
        + ("\n".join(errors) or "this host's APT has no mirror"),
        remedy="install debian-archive-keyring, add a mirror of Debian to this host's APT, and try again",
    )


def mirrors() -> list[str]:
    """Return the URLs of the archives that this host's APT is configured to use, Debian's own first."""
    lines = host.run(
        [
            "apt-get",
            "indextargets",
            "--format",
            "$(ORIGIN)|$(LABEL)|$(COMPONENT)|$(REPO_URI)",
            "Created-By: Packages",
        ]
    ).stdout.splitlines()
    entries = [line.split("|") for line in lines]
    main = [(origin, uri) for origin, label, part, uri in entries if part == "main" and "Security" not in label]
    return list(dict.fromkeys(uri for _, uri in sorted(main, key=lambda entry: entry[0] != "Debian")))
