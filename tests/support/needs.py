"""Skip tests that need root or a program that is not installed, and print the command that helps.

If the environment variable CI is set, such a test fails instead.

A missing program is recognized by itself if the test starts it directly. If another program starts it, the test must
name it with `@pytest.mark.needs("sfdisk")`, and a fixture with require().
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

import pytest

PACKAGES = {  # program -> Debian package
    "aarch64-linux-gnu-gcc": "gcc-aarch64-linux-gnu libc6-dev-arm64-cross",
    "age": "age",
    "apt-ftparchive": "apt-utils",
    "apt-get": "apt",
    "bsdtar": "libarchive-tools",
    "chromium": "chromium",
    "curl": "curl",
    "sudo": "sudo",
    "ethtool": "ethtool",
    "faketime": "faketime",
    "docker-credential-pass": "golang-docker-credential-helpers",
    "docker-registry": "docker-registry",
    "pass": "pass",
    "podman": "podman",
    "psql": "postgresql-client",
    "tinyproxy": "tinyproxy-bin",
    "fsck.vfat": "dosfstools",
    "ip": "iproute2",
    "iptables": "iptables",
    "isoinfo": "genisoimage",
    "ssh-keygen": "openssh-client",
    "genisoimage": "genisoimage",
    "gpg": "gpg",
    "haproxy": "haproxy",
    "keepalived": "keepalived",
    "mcopy": "mtools",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.vfat": "dosfstools",
    "mkfs.xfs": "xfsprogs",
    "unshare": "util-linux",
    "nft": "nftables",
    "openssl": "openssl",
    "sfdisk": "fdisk",
    "sgdisk": "gdisk",
    "skopeo": "skopeo",
    "swtpm_setup": "swtpm-tools",
    "sysctl": "procps",
    "systemd-analyze": "systemd",
    "systemd-sysusers": "systemd",
    "systemd-tmpfiles": "systemd",
    "cloud-init": "cloud-init",
    "dpkg-deb": "dpkg",
    "sha256sum": "coreutils",
    "xorriso": "xorriso",
    "zsh": "zsh",
    "blkid": "util-linux",
    "blkdiscard": "util-linux",
    "losetup": "mount",
    "wipefs": "util-linux",
    "update-ca-certificates": "ca-certificates",
    "useradd": "passwd",
    "netplan": "netplan.io",
    "dnsmasq": "dnsmasq-base",
}


def require(*names: str) -> None:
    """Skip or fail the test if a program is missing. names: programs, or "root"."""
    if "root" in names and os.geteuid() != 0:
        unavailable("this test needs root: run it with sudo")
    missing = [name for name in names if name != "root" and shutil.which(name) is None]
    if missing:
        packages = " ".join(sorted({PACKAGES[name] for name in missing}))
        unavailable(f"{', '.join(missing)} not found: apt install {packages}")


@contextmanager
def programs_required() -> Iterator[None]:
    """Skip or fail the test if it starts a program that is missing."""
    try:
        yield
    except FileNotFoundError as error:
        name = Path(str(error.filename)).name
        if name in PACKAGES and not Path(str(error.filename)).exists():
            require(name)
        raise


def unavailable(reason: str) -> NoReturn:
    (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)
