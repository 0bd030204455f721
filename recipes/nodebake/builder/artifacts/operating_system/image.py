"""Obtain the operating system image. It depends on no cluster, and is built once for each set of packages."""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase, translate
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from debian.debfile import DebFile

from nodebake.builder.artifacts.operating_system import boot, modules, tree
from nodebake.builder.artifacts.operating_system.extras import ExtraPackage
from nodebake.builder.artifacts.operating_system.tree import Definition
from nodebake.builder.clusterfile import locations
from nodebake.builder.formats import squashfs
from nodebake.builder.formats.iso import EFI_IMAGE
from nodebake.builder.model.cluster import Arch, Cluster
from nodebake.builder.model.files import Fetched, File, Origin
from nodebake.builder.render import overlays
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages, runtime
from nodebake.builder.sources.debian.apt import Scope
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.progress import Advance
from nodebake.protocol import os_image
from nodebake.protocol.artifacts import disk_layout

SECTION = "os"  # of the lock file
LARGEST_SLOT = disk_layout.ESP_SIZE // 2 - (32 << 20)  # bytes; the rest is for the boot loaders and FAT's tables
_COMPONENT = "operating-system"
_LAYOUT = 2  # increase it if this package's code writes other bytes, so that images in caches are built again
MTIME = 1_754_697_600  # of all files, in seconds since 1970: the release of Debian 13
TOOLS = ("apparmor", "kmod", "mtools", "systemd", runtime.PYTHON, squashfs.PACKAGE)


@dataclass(frozen=True, slots=True)
class OsImage:
    """The operating system of one architecture.

    Attributes:
        version: The kernel's release and a digest of all inputs, such as "6.12.48+deb13-amd64-0123456789ab".
        files: Name -> file in the cache, for os_image.SLOT_FILES and EFI_IMAGE.
        packages: The Debian packages that it consists of.
    """

    version: str
    files: Mapping[str, Fetched]
    packages: Sequence[Fetched]

    @classmethod
    def from_record(cls, entries: Sequence[Fetched]) -> OsImage:
        files = {entry.name: entry for entry in entries if entry.origin.component == _COMPONENT}
        return cls(files[os_image.IMAGE].origin.version, files, [deb for deb in entries if deb.name not in files])

    def as_record(self) -> list[Fetched]:
        return [*self.files.values(), *self.packages]


class _Packages(NamedTuple):
    """The packages of one image.

    Attributes:
        extra: Those of extraPackages, and their dependencies that `base` lacks.
        modules: The result of requested_modules().
    """

    base: list[Fetched]
    extra: list[Fetched]
    boot: list[Fetched]
    modules: list[str]


def definition_digest(cluster: Cluster, arch: Arch) -> str:
    """Return a digest (hex) of everything in Nodebake that affects the image."""
    files = [*_own_files(), *overlays.render(overlays.OVERLAYS / overlays.INITRD, {})]
    contents = [(file.path, file.mode, file.data, file.link) for file in files]
    return hashlib.sha256(repr([_LAYOUT, Definition.read(arch, cluster.kernel), contents]).encode()).hexdigest()


def obtain(cluster: Cluster, arch: Arch, host: BuildHost) -> OsImage:
    """Return the image for the cluster's locked packages. Build the image if the cache lacks it. Warn in both cases.

    Raises:
        BakeError: Packages cannot be obtained, or extraPackages cannot work in the image.
    """
    definition = Definition.read(arch, cluster.kernel)
    debs = _packages(definition, cluster, arch, host)
    all_debs = [*debs.base, *debs.extra, *debs.boot]
    inputs = [definition_digest(cluster, arch), *(deb.sha256 for deb in all_debs), *debs.modules]
    key = hashlib.sha256(" ".join(inputs).encode()).hexdigest()
    entry = LockEntry(host, SECTION, key)
    built: dict[str, Any] | None = entry.verified()
    if built is None or not all(map(host.cache.find, built["files"].values())):
        built = _find_or_build(definition, debs, key, cluster, arch, host)
        entry.confirm(built, "the image that was built from Debian's packages")
    if cluster.extra_packages or debs.extra:
        _warn(definition, debs, cluster, host)
    origin = Origin(_COMPONENT, built["version"], "debian")
    files = {}
    for name, sha256 in sorted(built["files"].items()):
        path = host.cache.path(sha256)
        files[name] = Fetched(name, path, sha256, path.stat().st_size, origin)
    return OsImage(built["version"], files, all_debs)


def debian_requests(cluster: Cluster, arch: Arch) -> list[Request]:
    """Return the requests for the packages of the image: boot loaders, the base, and the base with extras."""
    definition = Definition.read(arch, cluster.kernel)
    scope: Scope = "backports" if cluster.kernel == "backports" else "whole"
    requests = [Request.of(definition.boot, "only", arch), Request.of(definition.packages, scope, arch)]
    # Resolve all together: the image may already satisfy a dependency that has alternatives.
    local = [package for package in cluster.local_packages if package.suits(arch)]
    return [*requests, Request.of([*definition.packages, *cluster.extra_packages], scope, arch, local)]


def requested_modules(cluster: Cluster, arch: Arch, left_out: Iterable[str]) -> list[str]:
    """Return the entries of kernelModules among left_out_modules(). Other entries do not change the image."""
    return sorted(set(map(modules.name_of, cluster.kernel_modules(arch))).intersection(left_out))


def left_out_modules(cluster: Cluster, arch: Arch, host: BuildHost) -> list[str]:
    """Return the names of the kernel's modules that the image normally leaves out, sorted.

    Nothing is downloaded: the result is empty while the cache lacks the locked kernel.
    """
    definition = Definition.read(arch, cluster.kernel)
    _, base, _ = debian_requests(cluster, arch)
    names: list[str] = []
    with packages.reading(host.choices):
        for deb in base.entry(host).claimed() or ():
            if deb["name"].startswith("linux-") and (path := host.cache.find(deb["sha256"])):
                names += _modules_below(tuple(definition.removed), path)
    return sorted(names)


@cache  # for each site. The package's path is its digest
def _modules_below(patterns: tuple[str, ...], package: Path) -> list[str]:
    expression = re.compile("|".join(translate(f"{pattern}/*.ko.xz") for pattern in patterns))
    with package.open("rb") as file:
        return list(map(modules.name_of, filter(expression.match, DebFile(fileobj=file).md5sums(encoding="utf-8"))))


def _own_files() -> list[File]:
    """Return Nodebake's files in the image, sorted by path. boot_mirror.py runs there without the package."""
    program = Path(__file__).with_name("boot_mirror.py").read_bytes()
    files = overlays.render(overlays.OVERLAYS / overlays.OS, {})
    files.append(File("/usr/lib/nodebake/boot-mirror", data=program, mode=0o755))
    return sorted(files, key=lambda file: file.path)


def _packages(definition: Definition, cluster: Cluster, arch: Arch, host: BuildHost) -> _Packages:
    loaders, base, debs = (packages.obtain_request(item, cluster, host) for item in debian_requests(cluster, arch))
    omitted = {name for name in _names(base) if any(fnmatchcase(name, pattern) for pattern in definition.omitted)}
    base_names = _names(base) - omitted
    extra = [deb for deb in debs if deb.origin.component not in base_names | (omitted - set(cluster.extra_packages))]
    extra += [packages.obtain_local(package, host) for package in cluster.local_packages if package.suits(arch)]
    for deb in extra:  # the list grows by the omitted packages that it needs
        with deb.path.open("rb") as file:
            control = DebFile(fileobj=file).debcontrol()
        needed = omitted.intersection(re.split(r"[\s,|:(]+", f"{control.get('Depends')},{control.get('Pre-Depends')}"))
        extra += [other for other in debs if other.origin.component in needed and other not in extra]
    if refused := sorted(name for name in _names(extra) if name in base_names or re.match("linux-image-|dkms$", name)):
        raise BakeError(
            f"cannot add {', '.join(refused)}: the image keeps its own packages and kernel, and compiles no modules",
            where=locations.parse(cluster.file).place("operatingSystem", "extraPackages", key=True),
            remedy="remove that package, or the one that depends on it. Add modules as .deb files that were built for "
            f"{min(name for name in base_names if name.startswith('linux-image-'))}",
        )
    base = [deb for deb in debs if deb.origin.component in base_names]
    left_out = left_out_modules(cluster, arch, host) if cluster.kernel_modules(arch) else []
    return _Packages(base, extra, loaders, requested_modules(cluster, arch, left_out))


def _warn(definition: Definition, debs: _Packages, cluster: Cluster, host: BuildHost) -> None:
    with host.progress.step("read the scripts of extraPackages", None, "files"):
        warnings = [warning for deb in debs.extra for warning in ExtraPackage(deb).warnings()]
    for deb in debs.base:
        if deb.origin.component in cluster.extra_packages:  # the definition replaces the rest of its scripts
            warnings += ExtraPackage(deb).setup_warning([*definition.enabled, *definition.masked])
    for warning in warnings:
        host.progress.warn(warning)


def _names(debs: Sequence[Fetched]) -> set[str]:
    return {deb.origin.component for deb in debs}


def _find_or_build(
    definition: Definition, debs: _Packages, key: str, cluster: Cluster, arch: Arch, host: BuildHost
) -> dict[str, Any]:
    """Return the lock file's entry for an image in the cache. Another site of this user may have built that image."""
    tool_packages = packages.obtain(TOOLS, native_arch() or arch, cluster, host)
    inputs = [SECTION, key, [deb.sha256 for deb in tool_packages]]
    if record := host.cache.find_derived(inputs):
        built: dict[str, Any] = json.loads(record.read_bytes())
        if all(map(host.cache.find, built["files"].values())):
            return built
    with (
        packages.unpacked(TOOLS, "whole", native_arch() or arch, cluster, host) as tools,
        host.cache.temporary_folder() as folder,
        host.progress.step(f"build the operating system ({arch})", 3, "steps") as advance,
    ):
        try:
            version = _build(definition, debs, key, folder.resolve(), Tools(tools, MTIME), advance)
        except tree.UnusablePackage as error:
            error.where = locations.parse(cluster.file).place("operatingSystem", "extraPackages", key=True)
            raise
        _check_size(folder, cluster)
        digests = {name: hash_file(folder / name) for name in (*os_image.SLOT_FILES, EFI_IMAGE)}
        for name, sha256 in digests.items():
            host.cache.add(folder / name, sha256)
    built = {"version": version, "files": digests}
    host.cache.note_derived(inputs, host.cache.store([json.dumps(built).encode()]).name)
    return built


def _build(definition: Definition, debs: _Packages, key: str, folder: Path, tools: Tools, advance: Advance) -> str:
    """Write the image's files into a folder, and return its version."""
    root = folder / "root"
    boot_packages = folder / "boot"
    tree.unpack(debs.base, definition, root, folder / os_image.KERNEL, folder / "left-out")
    for deb in debs.boot:
        packages.unpack(deb, boot_packages)
    advance(1)
    version = f"{tree.modules_folder(root).name}-{key[:12]}"
    files = _own_files()
    files.append(tree.dpkg_status([*debs.base, *debs.extra]))
    files.append(File(os_image.VERSION_FILE, data=f"{version}\n".encode()))
    files += [
        File(f"{os_image.ESP_TEMPLATE}/{name}", source=path) for name, path in boot.loaders(boot_packages).items()
    ]
    with tree.extra_packages(debs.extra, root) as added:
        added_modules = {path: package for path, package in added.items() if modules.FILE.search(str(path))}
        modules.complete(root, folder / "left-out", debs.modules, added_modules, tools)
        tree.check_profiles(root, added, tools)
        units = [unit for deb in debs.extra for unit in ExtraPackage(deb).enabled_units()]
        tree.configure(root, definition, files, units, tools)
    advance(2)
    options = ["-all-root", "-root-mode", "0755", "-no-xattrs", "-no-progress", *squashfs.OPTIONS]
    tools.run("usr/bin/mksquashfs", root, folder / os_image.IMAGE, *options)
    boot.write_initrd(root, boot_packages, folder / os_image.IMAGE, folder / os_image.INITRD, tools)
    boot.write_efi_image(boot_packages, folder / EFI_IMAGE, tools)
    advance(3)
    return version


def _check_size(folder: Path, cluster: Cluster) -> None:
    if (size := sum((folder / name).stat().st_size for name in os_image.SLOT_FILES)) > LARGEST_SLOT:
        raise BakeError(
            f"cannot use an operating system of {size // 10**6} MB: a disk's slot holds {LARGEST_SLOT // 10**6} MB",
            where=locations.parse(cluster.file).place("operatingSystem", "extraPackages", key=True),
            remedy="remove large packages from operatingSystem.extraPackages, and run those programs in containers",
        )
