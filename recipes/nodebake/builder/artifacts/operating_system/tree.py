"""Turn Debian packages into a root file system, as an ordinary user. No program of these packages runs."""

import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml
from debian.debfile import DebFile

from nodebake.builder.model.cluster import Arch, Kernel
from nodebake.builder.model.files import Fetched, File
from nodebake.builder.render import overlays
from nodebake.builder.sources.debian import packages, runtime
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.links import stays_in
from nodebake.builder.util.portable_yaml import LOADER

_UNITS = "usr/lib/systemd/system"


class UnusablePackage(BakeError):
    """An extra package cannot work in the image."""

    def __init__(self, name: str, reason: str, remedy: str) -> None:
        super().__init__(f"cannot add {name} to the operating system: {reason}", remedy=remedy)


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
    def read(cls, arch: Arch, kernel: Kernel) -> Definition:
        text = text_files.read(overlays.OVERLAYS / "os.yaml", "the list of packages")
        flavour = f"rt-{arch}" if kernel == "realtime" else arch
        text = text.replace("{arch}", arch).replace("{kernel}", flavour)
        fields = yaml.load(text, Loader=LOADER)  # noqa: S506 - LOADER is a safe loader
        fields["boot"] += fields.pop("microcode")[arch]
        return cls(**fields)


def unpack(debs: Sequence[Fetched], definition: Definition, root: Path, kernel: Path, left_out: Path) -> None:
    """Unpack the definition's packages into a new folder. Move the kernel and the removed modules out of it."""
    largest = max(debs, key=lambda deb: deb.size)
    root.mkdir()
    with ThreadPoolExecutor(1) as pool:  # the kernel's package takes as long as all others
        unpacking = pool.submit(packages.unpack, largest, root)
        for deb in debs:
            if deb != largest:
                packages.unpack(deb, root)
        unpacking.result()
    modules = modules_folder(root)
    for name in ("vmlinuz", "config"):  # newer kernels leave it to a script of linux-base to fill /boot
        if (modules / name).exists():
            (modules / name).rename(root / f"boot/{name}-{modules.name}")
    next(root.glob("boot/vmlinuz-*")).rename(kernel)
    removed = [path for pattern in definition.removed for path in root.glob(pattern)]
    for path in removed:
        if path.is_relative_to(root / "usr/lib/modules"):
            os.renames(path, left_out / path.relative_to(root))
    _remove(root, removed)
    profiles = filter(Path.is_file, root.glob("etc/apparmor.d/*"))
    _remove(root, [path for path in profiles if path.name not in definition.profiles])


@contextmanager
def extra_packages(debs: Sequence[Fetched], root: Path) -> Iterator[dict[Path, str]]:
    """Unpack extra packages, and yield regular file -> package.

    An absolute link is correct on a machine, but here it leads to the build host's own files. So links that may leave
    the image are missing until the block ends, and no program that configures the image can read or write through them.

    Raises:
        UnusablePackage: The image cannot hold a file, or such a link replaces a file of the image.
    """
    own_files = {path for path in root.rglob("*") if not path.is_symlink()}
    own_links = _links(root)
    added = {path: deb.name for deb in debs for path in add_package(deb, root)}
    new_links = _links(root) - own_links
    withheld = {
        path: target
        for path, target in sorted(new_links)
        if not stays_in(path, root) or str(target) != os.path.normpath(target)  # "a/.." changes with the link "a"
    }
    for path in withheld:
        if path in own_files or path in added:
            raise _replaced_by_link(path.relative_to(root))
        path.unlink()
    yield added
    for path, target in withheld.items():
        if stays_in(path.parent, root) and not os.path.lexists(path):
            path.symlink_to(target)
    _remove_documentation(root)
    for path, _ in sorted(new_links & _links(root)):  # the block may have replaced a link's target with another link
        if path in own_files and not stays_in(path, root):
            raise _replaced_by_link(path.relative_to(root))


def _replaced_by_link(name: Path) -> UnusablePackage:
    reason = f"a package replaces the file /{name} with a link that may leave the image"
    return UnusablePackage("extraPackages", reason, "remove that package. `dpkg-deb --contents` lists links")


def _remove_documentation(root: Path) -> None:
    _remove(root, [path for path in root.glob("usr/share/doc/*/*") if path.name != "copyright"])


def _links(root: Path) -> set[tuple[Path, Path]]:
    return {(path, path.readlink()) for path in root.rglob("*") if path.is_symlink()}


def add_package(deb: Fetched, root: Path) -> list[Path]:
    """Unpack an extra package, and return its regular files. Raise UnusablePackage if the image cannot hold a file."""
    # tar would replace the link /lib by a folder, or follow another package's link to the build host's own files.
    staging = root.with_name("package")
    packages.unpack(deb, staging)
    files = []
    for source in sorted(staging.rglob("*")):
        name = source.relative_to(staging)
        target = Path(os.path.realpath(root / name.parent), name.name)
        is_folder = source.is_dir() and not source.is_symlink()
        if not (is_folder or source.is_symlink() or source.is_file()):  # root would read the build host's disk
            raise UnusablePackage(deb.name, f"/{name} is a device or pipe", "repack it without that file, or remove it")
        is_blocked = os.path.lexists(target) and target.is_dir() != is_folder and not source.is_symlink()
        is_hidden = target.is_relative_to(root / "usr/local") and not is_folder
        if is_blocked or is_hidden or not stays_in(root / name.parent, root):
            remedy = "repack it with that file in /usr/bin or /usr/lib, or remove it"
            raise UnusablePackage(deb.name, f"the image cannot hold /{name}", remedy)
        if target.is_dir():
            continue
        if is_folder:
            target.mkdir()
            shutil.copymode(source, target)
        elif not source.replace(target).is_symlink():
            files.append(target)
    shutil.rmtree(staging)
    return files


def check_profiles(root: Path, added: Mapping[Path, str], tools: Tools) -> None:
    """Compile the AppArmor profiles among the added files (path -> package), or raise UnusablePackage."""
    folder = root / "etc/apparmor.d"
    for profile in (path for path in added if path.parent == folder):
        for name in re.findall(r"include <(local/[\w.+-]+)>", profile.read_text("latin-1")):
            if not (folder / name).exists():
                write(root, File(f"etc/apparmor.d/{name}", data=b""))
        options = ["--config-file=/dev/null", "--quiet", "--skip-kernel-load", "--skip-cache", f"--base={folder}"]
        result = tools.call("usr/sbin/apparmor_parser", *options, f"--kernel-features={folder}/abi/4.0", profile)
        if result.returncode:
            reason = f"its AppArmor profile would not load: {result.stderr.strip().replace(str(root), '')}"
            raise UnusablePackage(added[profile], reason, "correct the profile, or remove the package")


def configure(root: Path, definition: Definition, files: Iterable[File], units: Sequence[str], tools: Tools) -> None:
    """Do what the scripts of the packages would have done.

    Args:
        files: Files to add or replace.
        units: Units to enable, besides those of the definition.
    """
    _remove_documentation(root)
    for folder in definition.folders:
        _create_folder(root / folder)
    copies = [File(path, source=root / source) for path, source in definition.copies.items()]
    links = [File(path, link=target) for path, target in definition.links.items()]
    masks = [File(f"{_UNITS}/{unit}", link="/dev/null") for unit in definition.masked]
    for file in (*copies, *links, *masks, *_certificate_bundle(root), *files):
        write(root, file)
    for name, mode in definition.modes.items():
        (root / name).chmod(mode)
    tools.run("usr/bin/systemctl", f"--root={root}", "enable", *definition.enabled, *units, SYSTEMCTL_SKIP_SYSV="1")
    rules = [f"--config={root}/{folder}/depmod.d" for folder in ("etc", "usr/lib")]
    tools.run("usr/sbin/depmod", *rules, f"--basedir={root}", modules_folder(root).name)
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


def write(root: Path, file: File) -> None:
    """Add or replace a file of the image."""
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
        if not stays_in(path.parent, root):
            continue  # behind an absolute link of a package are the build host's own files
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
