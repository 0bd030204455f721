"""Turn Debian packages into a root file system, as an ordinary user. No program of these packages runs."""

from __future__ import annotations

import re
import shutil
import stat
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import yaml
from debian.debfile import DebFile

from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched, File
from nodebake.builder.render import overlays
from nodebake.builder.sources.debian import packages, runtime
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.util.errors import BakeError

_UNITS = "usr/lib/systemd/system"


@dataclass(frozen=True, slots=True)
class Definition:
    """The content of overlays/os.yaml, which explains the attributes."""

    packages: Sequence[str]
    omitted: Sequence[str]
    boot: Sequence[str]
    removed: Sequence[str]
    profiles: Sequence[str]
    copies: Mapping[str, str]
    links: Mapping[str, str]
    modes: Mapping[str, int]
    folders: Sequence[str]
    enabled: Sequence[str]
    masked: Sequence[str]

    @classmethod
    def read(cls, arch: Arch) -> Definition:
        text = (overlays.OVERLAYS / "os.yaml").read_text(encoding="utf-8")
        fields = yaml.safe_load(text.replace("{arch}", arch))
        fields["boot"] += fields.pop("microcode")[arch]
        return cls(**fields)


def unpack(debs: Sequence[Fetched], definition: Definition, root: Path, kernel: Path) -> None:
    """Unpack the definition's packages into a new folder, and move the kernel to a file outside of that folder."""
    largest = max(debs, key=lambda deb: deb.size)
    root.mkdir()
    with ThreadPoolExecutor(1) as pool:  # the kernel's package takes as long as all others
        unpacking = pool.submit(packages.unpack, largest, root)
        for deb in debs:
            if deb != largest:
                packages.unpack(deb, root)
        unpacking.result()
    next(root.glob("boot/vmlinuz-*")).rename(kernel)
    _remove(root, [path for pattern in definition.removed for path in root.glob(pattern)])
    profiles = filter(Path.is_file, root.glob("etc/apparmor.d/*"))
    _remove(root, [path for path in profiles if path.name not in definition.profiles])


def add_packages(debs: Sequence[Fetched], root: Path) -> list[str]:
    """Unpack further packages. Return their units that Debian would enable.

    Raises:
        BakeError: A package cannot work in this image.
    """
    known_units = set((root / _UNITS).iterdir())
    for deb in debs:
        packages.unpack(deb, root)
        if not all((root / name).is_symlink() for name in ("bin", "lib", "sbin")):
            raise BakeError(
                f"cannot add {deb.origin.component} to the operating system: it has files in /bin, /lib or /sbin",
                remedy="remove the package from operatingSystem.extraPackages, or the one that depends on it",
            )
    units = [path for path in set((root / _UNITS).iterdir()) - known_units if not path.is_symlink() and path.is_file()]
    return sorted(path.name for path in units if "@" not in path.name and re.search("\nWantedBy=.", path.read_text()))


def configure(root: Path, definition: Definition, files: Iterable[File], units: Sequence[str], tools: Tools) -> None:
    """Do what the scripts of the packages would have done.

    Args:
        files: Files to add or replace.
        units: Units to enable, besides those of the definition.
    """
    _remove(root, [path for path in root.glob("usr/share/doc/*/*") if path.name != "copyright"])
    for folder in definition.folders:
        _create_folder(root / folder)
    copies = [File(path, source=root / source) for path, source in definition.copies.items()]
    links = [File(path, link=target) for path, target in definition.links.items()]
    masks = [File(f"{_UNITS}/{unit}", link="/dev/null") for unit in definition.masked]
    for file in (*copies, *links, *masks, *_certificate_bundle(root), *files):
        _write(root, file)
    for name, mode in definition.modes.items():
        (root / name).chmod(mode)
    tools.run("usr/bin/systemctl", f"--root={root}", "enable", *definition.enabled, *units, SYSTEMCTL_SKIP_SYSV="1")
    tools.run("usr/sbin/depmod", "--config=/dev/null", f"--basedir={root}", modules_folder(root).name)
    # cloud-init would compile its modules at every start. -B: with byte code of its own, Python writes other bytes.
    options = ["-BI", "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash", f"-s{root}", "-p/"]
    tools.run(f"usr/bin/{runtime.PYTHON}", *options, "-e", root, *sorted(root.glob("usr/lib/python3*")))
    # All files will belong to the group root, which a setgid program must not get.
    for path in root.rglob("*"):
        if (mode := path.lstat().st_mode) & stat.S_ISGID:
            path.chmod(stat.S_IMODE(mode) & ~stat.S_ISGID)


def dpkg_status(debs: Sequence[Fetched]) -> File:
    """Return dpkg's list of installed packages, which scanners read."""
    paragraphs = []
    for deb in debs:
        with deb.path.open("rb") as file:
            paragraphs.append(f"{DebFile(fileobj=file).debcontrol()}Status: install ok installed\n\n")
    return File("usr/lib/nodebake/dpkg-status", data="".join(sorted(paragraphs)).encode())


def modules_folder(root: Path) -> Path:
    """Return the folder of the kernel's modules. Its name is the kernel's release."""
    return next(root.glob("usr/lib/modules/*/kernel")).parent


def _certificate_bundle(root: Path) -> list[File]:
    """Return the bundle of public CAs, and the list from which update-ca-certificates writes the bundle again."""
    folder = root / "usr/share/ca-certificates"
    paths = sorted(folder.glob("*/*.crt"))
    return [
        File("etc/ca-certificates.conf", data=b"".join(bytes(path.relative_to(folder)) + b"\n" for path in paths)),
        File("etc/ssl/certs/ca-certificates.crt", data=b"".join(path.read_bytes() for path in paths)),
    ]


def _write(root: Path, file: File) -> None:
    path = root / file.path.lstrip("/")
    _create_folder(path.parent)
    _remove(root, [path])
    if file.link is not None:
        path.symlink_to(file.link)
    else:
        path.write_bytes(file.source.read_bytes() if file.source else file.data or b"")
        path.chmod(file.mode)


def _create_folder(path: Path) -> None:
    """Create a folder and its parents, with a mode that does not depend on the umask."""
    if not path.exists():
        _create_folder(path.parent)
        path.mkdir()
        path.chmod(0o755)


def _remove(root: Path, paths: Iterable[Path]) -> None:
    for path in paths:
        if not path.parent.resolve().is_relative_to(root):
            continue  # behind an absolute link of a package are the build host's own files
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
