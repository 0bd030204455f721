"""Build the base image of disk images: a Debian 13 for UEFI machines, set up like Debian's cloud images.

mmdebstrap installs exactly the packages of the lock file, from a local folder. It needs no root if the build host has
user namespaces. Then mke2fs creates the root file system from mmdebstrap's tarball. This mke2fs comes from Debian 13,
so the result does not depend on the build host's version.

The boot loaders are signed by Debian, so the image boots with Secure Boot. They start /vmlinuz and /initrd.img, two
links that Debian's kernel packages keep up to date. They need no other file in the root file system.
"""

from __future__ import annotations

import getpass
import hashlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from uuid import UUID, uuid5

from recipes.formats import fat, gpt
from recipes.formats.gpt import ALIGN, LAST, SECTOR, Partition, Table
from recipes.model.cluster import Arch, BaseImage, Cluster
from recipes.model.files import Fetched, Origin
from recipes.sources.build_host import BuildHost
from recipes.sources.debian import apt, packages
from recipes.sources.download import fetch
from recipes.sources.golang import native_arch
from recipes.util.atomic import atomic_write
from recipes.util.errors import BakeError
from recipes.util.hashing import sha256_of

# Packages in addition to Debian's minimal system: what first boot needs, and enough to log in, to inspect the machine
# and to enlarge its disk.
PACKAGES = (
    "apparmor",
    "ca-certificates",
    "cloud-guest-utils",  # growpart
    "cloud-init",
    "dbus",
    "e2fsprogs",
    "fdisk",  # for growpart
    "initramfs-tools",
    "iproute2",
    "iputils-ping",
    "kmod",
    "less",
    "libpam-systemd",
    "netplan.io",
    "openssh-server",
    "openssl",
    "sudo",
    "systemd-resolved",
    "systemd-timesyncd",
    "udev",
    "zstd",  # for initramfs-tools
)
KERNEL: Mapping[Arch, str] = {"amd64": "linux-image-amd64", "arm64": "linux-image-arm64"}
LOADERS: Mapping[Arch, tuple[str, ...]] = {
    arch: ("shim-signed", f"grub-efi-{arch}-signed") for arch in ("amd64", "arm64")
}
TOOLS = ("e2fsprogs", "libarchive13t64")  # mke2fs reads tarballs with libarchive

ESP_SIZE = 64 << 20  # bytes
FREE = 512 << 20  # free bytes in the root file system: enough for first boot if the disk is as small as the image
_NAMESPACE = UUID("5d3f4c0e-8a1b-4c53-9d0a-6261736562a5")
_MACHINE: Mapping[Arch, str] = {"amd64": "x86_64", "arm64": "aarch64"}
_EFI: Mapping[Arch, tuple[str, str]] = {"amd64": ("x64", "x86_64"), "arm64": ("aa64", "arm64")}
_SERIAL: Mapping[Arch, str] = {"amd64": "ttyS0", "arm64": "ttyAMA0"}
_GRUB = """\
# Use the disk that this file was read from, even if the machine has other disks.
regexp --set=1:disk '^(.+),' $root
set root=$disk,gpt2
probe --set=part --part-uuid $root
set options="root=PARTUUID=$part rw console={serial},115200 console=tty0"
set timeout=2
menuentry 'Debian' {{
    linux /vmlinuz $options
    initrd /initrd.img
}}
menuentry 'Debian, previous kernel' {{
    linux /vmlinuz.old $options
    initrd /initrd.img.old
}}
"""
_HOOKS = (
    'chroot "$1" systemctl --quiet enable systemd-networkd',
    # Remove what must be unique for each machine, and the build host's name.
    'rm -f "$1"/etc/ssh/ssh_host_* "$1"/etc/hostname "$1"/etc/resolv.conf "$1"/var/lib/systemd/random-seed',
    ': > "$1"/etc/machine-id',
    'ln -s ../run/systemd/resolve/stub-resolv.conf "$1"/etc/resolv.conf',
    # Remove the byte code that Python wrote during the installation. It is in no package, and differs
    # between users.
    'rm -rf "$1"/usr/share/python3/debpython/__pycache__',
    # The machine's packages come from its artifact. Whether the machine may use a mirror is the operator's decision.
    ': > "$1"/etc/apt/sources.list',
)


def check(arch: Arch) -> None:
    """Check that this build host can build a base image, before any long step begins.

    Raises:
        BakeError: If programs, subordinate user IDs or the emulation of a foreign architecture are missing.
    """
    missing_programs = [] if shutil.which("mmdebstrap") else ["mmdebstrap"]
    if os.geteuid() != 0 and not shutil.which("newuidmap"):
        missing_programs.append("uidmap")
    foreign = native_arch() != arch
    if foreign and not shutil.which("arch-test"):  # mmdebstrap calls it
        missing_programs.append("arch-test")
    if missing_programs:
        raise BakeError(
            f"cannot build disk images: {' and '.join(missing_programs)} not found on this build host",
            remedy=f"apt install {' '.join(missing_programs)}; or set `baseImages` in the cluster file to your images",
        )
    if os.geteuid() != 0 and not _has_subordinate_ids():
        user = getpass.getuser()
        raise BakeError(
            f"cannot build disk images: the user {user} has no subordinate user IDs",
            where="/etc/subuid",
            remedy=f"sudo usermod --add-subuids 100000-165535 --add-subgids 100000-165535 {user}; or run doit as root",
        )
    if foreign and not Path(f"/proc/sys/fs/binfmt_misc/qemu-{_MACHINE[arch]}").exists():
        raise BakeError(
            f"cannot build disk images for {arch}: this build host cannot run {arch} programs",
            remedy="apt install qemu-user-static; or set `baseImages` in the cluster file to your own image",
        )


def _has_subordinate_ids() -> bool:
    names = (getpass.getuser(), str(os.geteuid()))
    try:
        lines = Path("/etc/subuid").read_text().splitlines()
    except OSError:
        return False
    return any(line.partition(":")[0] in names for line in lines)


def fetched(image: BaseImage, build_host: BuildHost) -> Fetched:
    """Return the operator's own base image, from a URL or a local path.

    Raises:
        BakeError: If the image cannot be fetched, has another SHA-256 than in the cluster file, or has no valid GPT.
    """
    url = image.location
    path = fetch(url, f"sha256:{image.sha256}", build_host) if url.startswith("http") else Path(url)
    sha256 = sha256_of(path)
    if image.sha256 not in (None, sha256):
        raise BakeError(
            f"cannot use this base image: its SHA-256 is {sha256}, not {image.sha256} as in the cluster file",
            where=path,
            remedy="download the image again, or correct `sha256` in the cluster file",
        )
    gpt.read(path)
    return Fetched(f"base-{image.arch}", path, sha256, path.stat().st_size, Origin("base", "", "operator"))


def make(cluster: Cluster, arch: Arch, target: Path, build_host: BuildHost, *, mtime: int) -> Fetched:
    """Write the base image (raw, sparse), with an EFI system partition and a root file system.

    The same packages give the same bytes on any build host.

    Args:
        mtime: Seconds since 1970.

    Raises:
        BakeError: If check() fails, a package cannot be installed, or the file system cannot be created.
    """
    check(arch)
    system = _system(cluster, arch, build_host)
    with packages.unpacked(LOADERS[arch], "only", arch, cluster, build_host) as loaders:
        esp = fat.image(_loader_files(loaders, arch), ESP_SIZE, "ESP", mtime & 0xFFFFFFFF)
    with tempfile.TemporaryDirectory(prefix="nodebake-base-") as folder, atomic_write(target, mode=0o644) as out:
        tarball = Path(folder, "root.tar")
        with build_host.progress.step(f"install {len(system)} Debian packages ({arch})", None, "packages"):
            _install(system, arch, Path(folder), tarball, mtime)
        root = ALIGN + ESP_SIZE // SECTOR
        length = _round_up_to_mib(tarball.stat().st_size * 5 // 4 + FREE) // SECTOR
        table = Table(
            _guid(arch, "disk"),
            {
                1: Partition(gpt.ESP, _guid(arch, "esp"), ALIGN, ESP_SIZE // SECTOR, name="esp"),
                2: Partition(gpt.ROOT[arch], _guid(arch, "root"), root, length, name="root"),
            },
        )
        sectors = root + length + ALIGN
        out.truncate(sectors * SECTOR)
        for at, data in ((0, table.head(sectors)), (ALIGN, esp), (sectors - LAST, table.tail(sectors))):
            out.seek(at * SECTOR)
            out.write(data)
        out.flush()
        with (
            packages.unpacked(TOOLS, "whole", native_arch() or arch, cluster, build_host) as tools,
            build_host.progress.step(f"create the root file system ({arch})", None, "files"),
        ):
            _make_file_system(tools, tarball, out.fileno(), root * SECTOR, length * SECTOR, arch, mtime)
    origin = Origin("base", apt.SUITE, "debian")
    return Fetched(f"base-{arch}", target, sha256_of(target), sectors * SECTOR, origin)


def packages_in(cluster: Cluster, arch: Arch, build_host: BuildHost) -> list[Fetched]:
    """Return the Debian packages in the base image: the installed ones, and those that only provide boot loaders."""
    return [*_system(cluster, arch, build_host), *packages.obtain_alone(LOADERS[arch], arch, cluster, build_host)]


def _system(cluster: Cluster, arch: Arch, build_host: BuildHost) -> list[Fetched]:
    return packages.obtain_system([*PACKAGES, KERNEL[arch]], arch, cluster, build_host)


def _install(system: Sequence[Fetched], arch: Arch, folder: Path, tarball: Path, mtime: int) -> None:
    """Install exactly these packages with mmdebstrap, and write the system to `tarball`.

    mmdebstrap reads them from a Debian archive that is created in `folder`. It uses no other source.

    Args:
        mtime: Seconds since 1970.

    Raises:
        BakeError: If mmdebstrap fails.
    """
    archive = folder / "archive"
    archive.mkdir()
    stanzas = []
    for deb in system:
        shutil.copyfile(deb.path, archive / deb.name)
        control = subprocess.run(
            ["dpkg-deb", "--field", archive / deb.name], check=True, capture_output=True, text=True, errors="replace"
        ).stdout.rstrip()
        stanzas.append(f"{control}\nFilename: ./{deb.name}\nSize: {deb.size}\nSHA256: {deb.sha256}\n")
    index = "\n".join(stanzas).encode()
    (archive / "Packages").write_bytes(index)
    index_line = f"{hashlib.sha256(index).hexdigest()} {len(index)} Packages"
    (archive / "Release").write_text(f"Codename: {apt.SUITE}\nSHA256:\n {index_line}\n")
    for path in (folder, archive, *archive.iterdir()):  # in a user namespace, apt runs as another user
        path.chmod(0o755 if path.is_dir() else 0o644)
    command = [
        "mmdebstrap",
        "--mode=unshare",  # works for root too, and then maps no user IDs
        "--variant=essential",
        "--format=tar",
        f"--architectures={arch}",
        f"--include={','.join(deb.origin.component for deb in system)}",
        *(f"--customize-hook={hook}" for hook in _HOOKS),
        apt.SUITE,
        str(tarball),
        f"deb [trusted=yes] copy:{archive} ./",  # trusted: checked against the lock file
    ]
    environment = {**os.environ, "SOURCE_DATE_EPOCH": str(mtime), "LC_ALL": "C.UTF-8", "TZ": "UTC"}
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", env=environment)
    if result.returncode:
        errors = re.findall(r"^(?:E|dpkg|.*error): .*", result.stderr, re.MULTILINE)[:5]
        raise BakeError(
            f"cannot install the Debian packages of the base image: {'; '.join(errors) or result.stderr[-500:]}",
            where="mmdebstrap",
            remedy="allow user namespaces on this build host, or run doit as root. TMPDIR needs 3 GB of free space",
        )


def _make_file_system(tools: Path, tarball: Path, disk: int, offset: int, size: int, arch: Arch, mtime: int) -> None:
    """Write an ext4 file system with the contents of `tarball` into a disk image, using the mke2fs in `tools`.

    Args:
        disk: File descriptor of the image.
        offset: Start of the file system in the image, in bytes.
        size: Size of the file system, in bytes.
        mtime: Seconds since 1970.

    Raises:
        BakeError: If mke2fs fails or prints an error.
    """
    loader = next(tools.glob("usr/lib/*/ld-linux-*.so.*"))
    guid = _guid(arch, "file system")
    command: list[str | Path] = [
        loader,
        "--library-path",
        loader.parent,
        tools / "usr/sbin/mke2fs",
        "-q",
        "-F",
        "-t",
        "ext4",
        "-b",
        "4096",
        "-L",
        "root",
        "-U",
        str(guid),
        "-E",
        f"offset={offset},hash_seed={guid},root_owner=0:0,nodiscard",
        "-d",
        tarball,
        f"/dev/fd/{disk}",
        str(size // 4096),
    ]
    environment = {
        **os.environ,
        "SOURCE_DATE_EPOCH": str(mtime),
        "MKE2FS_CONFIG": str(tools / "etc/mke2fs.conf"),
        "LC_ALL": "C.UTF-8",
        "TZ": "UTC",
    }
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", env=environment, pass_fds=[disk])
    if result.returncode or result.stderr.strip():
        raise BakeError(
            f"cannot create the root file system: {result.stderr.strip() or result.stdout.strip()}",
            where="mke2fs",
            remedy="make sure that the disk has free space, then run doit again",
        )


def _loader_files(loaders: Path, arch: Arch) -> dict[str, bytes]:
    """Return the files of the EFI system partition: path -> content.

    The firmware starts shim from the default path for removable media. shim starts GRUB, and GRUB reads GRUB.CFG.
    """
    short, long = _EFI[arch]
    return {
        f"EFI/BOOT/BOOT{short.upper()}.EFI": (loaders / f"usr/lib/shim/shim{short}.efi.signed").read_bytes(),
        f"EFI/BOOT/GRUB{short.upper()}.EFI": (
            loaders / f"usr/lib/grub/{long}-efi-signed/grub{short}.efi.signed"
        ).read_bytes(),
        "EFI/DEBIAN/GRUB.CFG": _GRUB.format(serial=_SERIAL[arch]).encode(),
    }


def _round_up_to_mib(size: int) -> int:
    """Return a size in bytes, rounded up to whole MiB."""
    return -(-size // (1 << 20)) << 20


def _guid(arch: Arch, name: str) -> UUID:
    return uuid5(_NAMESPACE, f"{arch}/{name}")
