"""Take programs out of Debian 13 packages, together with every library that they load.

A payload brings these programs with their own loader and libraries, so they run on any distribution, and nothing is
installed on the machine. They are extracted once and kept in the cache as a tar archive. relocate() then sets the
absolute path of the loader, which is below the mount point of their layer.
"""

import hashlib
import json
import shutil
import subprocess
import sysconfig
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple, cast

from nodebake.builder.model.cluster import Arch, Cluster
from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import apt, packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.sources.golang import TRIPLETS, native_arch
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file, sha256_of
from nodebake.builder.util.workers import CORES

Selection = Mapping[str, Sequence[str]]  # package -> paths in it, with * and ?; a folder stands for all files in it
PYTHON = "python3.13"
COMPILE_OPTIONS = ("-I", "-m", "compileall", "-q", "-j1", "--invalidation-mode=unchecked-hash")
SECTION = "runtime"  # section of the lock file that holds the digests of the archives
_VERSION = 1  # of the archives' layout: another number makes new archives
_LICENSES = "licenses/"
_ELF_HEADER_BYTES = 64
_FOLDERS = {"usr/bin": "bin", "usr/sbin": "bin", "usr/lib": "lib"}  # in a package -> in the runtime
# Libraries that programs load without naming them in their headers. glibc needs libgcc_s to end a thread.
_LOADED_LATER = ("libgcc_s.so.1",)
_LOADER: Mapping[Arch, str] = {"amd64": "ld-linux-x86-64.so.2", "arm64": "ld-linux-aarch64.so.1"}


def obtain(selection: Selection, arch: Arch, cluster: Cluster, host: BuildHost) -> list[Fetched]:
    """Return a tar archive with the selected files and the libraries that they need, and the packages it came from.

    In the archive, programs are in bin/, libraries in lib/, and copyright files in licenses/. Python's standard library
    is compiled.

    Raises:
        BakeError: The packages cannot be obtained, or a package lacks a selected file or library.
    """
    debs = packages.obtain(list(selection), arch, cluster, host)
    inputs = json.dumps([_VERSION, selection, [deb.sha256 for deb in debs]], sort_keys=True)
    key = hashlib.sha256(inputs.encode()).hexdigest()
    entry = LockEntry(host, SECTION, key)
    built: dict[str, Any] | None = entry.verified()
    if built is None or host.cache.find(built["sha256"]) is None:
        compiler = [deb.sha256 for deb in packages.obtain([PYTHON], native_arch() or arch, cluster, host)]
        path = host.cache.derived([key, compiler], lambda: _build(selection, debs, arch, cluster, host))
        with tarfile.open(path) as tar:
            used_packages = [name.removeprefix(_LICENSES) for name in tar.getnames() if name.startswith(_LICENSES)]
        built = {"sha256": path.name, "size": path.stat().st_size, "packages": used_packages}
        entry.confirm(built, "the contents of Debian's packages")
    origin = Origin("runtime", apt.SUITE, "debian")
    path = host.cache.path(built["sha256"])
    archive = Fetched(f"runtime-{arch}.tar", path, built["sha256"], built["size"], origin)
    return [archive, *(deb for deb in debs if deb.origin.component in built["packages"])]


def _build(selection: Selection, debs: Sequence[Fetched], arch: Arch, cluster: Cluster, host: BuildHost) -> Path:
    """Add the archive to the cache, and return its path."""
    title = f"extract binaries from Debian packages ({arch})"
    with host.progress.step(title, None, "packages"), host.cache.temporary_folder() as folder:
        temporary = folder.resolve()  # the links in packages are resolved too
        with ThreadPoolExecutor(CORES) as pool:
            list(pool.map(lambda deb: packages.unpack(deb, temporary / deb.origin.component), debs))
        files = _with_libraries(_selected(selection, temporary), temporary, arch)
        used_packages = sorted({path.relative_to(temporary).parts[0] for path in files.values()})
        for package in used_packages:
            documentation = temporary / package / "usr/share/doc" / package
            # Packages from the same source may link to the documentation of one of them.
            owner = documentation.readlink().name if documentation.is_symlink() else package
            files[_LICENSES + package] = temporary / owner / "usr/share/doc" / owner / "copyright"
        with packages.unpacked([PYTHON], "whole", native_arch() or arch, cluster, host) as tools:
            modules = {name: path.read_bytes() for name, path in files.items() if name.endswith(".py")}
            files |= compile_modules(modules, temporary / ".compiled", tools)
        archive = temporary / "runtime.tar"
        _pack(files, archive)
        return host.cache.add(archive, hash_file(archive))


class Listing(NamedTuple):
    """The description of an archive of obtain(), for the checks and the bill of materials.

    Attributes:
        heads: Path of each file -> the first bytes of a program, which tell its architecture. Otherwise empty.
        copyrights: Package name -> its copyright file.
    """

    heads: dict[str, bytes]
    copyrights: dict[str, bytes]


@cache  # for each site
def listing(archive: Fetched) -> Listing:
    """List an archive from obtain() without unpacking it."""
    result = Listing({}, {})
    for member, content in _members(archive):
        result.heads[member.name] = content.read(_ELF_HEADER_BYTES) if member.name.startswith("bin/") else b""
        if member.name.startswith(_LICENSES):
            result.copyrights[member.name.removeprefix(_LICENSES)] = content.read()
    return result


def extract(archive: Fetched, folder: Path) -> dict[str, Path]:
    """Unpack an archive from obtain(). Return its files: path in the payload -> path on the build host."""
    files: dict[str, Path] = {}
    for member, content in _members(archive):
        path = folder / member.name
        files[member.name] = path
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as target:
            shutil.copyfileobj(content, target)
        path.chmod(member.mode)
    return files


def _members(archive: Fetched) -> Iterator[tuple[tarfile.TarInfo, IO[bytes]]]:
    if sha256_of(archive.path) != archive.sha256:
        remedy = "remove the file, then run doit again"
        raise BakeError(f"cannot use {archive.name}: it is damaged", where=archive.path, remedy=remedy)
    with tarfile.open(archive.path) as tar:
        for member in tar:
            yield member, cast(IO[bytes], tar.extractfile(member))


def compile_modules(modules: Mapping[str, bytes], folder: Path, tools: Path) -> dict[str, Path]:
    """Compile Python modules, because machines cannot write into the payload.

    The byte code depends only on the modules, and machines do not compare it with them.

    Args:
        modules: Path in the payload -> source code.
        folder: A new folder for the byte code.
        tools: Folder with the unpacked package PYTHON and its dependencies, for the build host's architecture.

    Returns:
        Path in the payload -> compiled module on the build host.

    Raises:
        BakeError: A module cannot be compiled.
    """
    for name, source in modules.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(source)
    Tools(tools, mtime=0).run(f"usr/bin/{PYTHON}", *COMPILE_OPTIONS, "-s", folder, folder)
    return {path.relative_to(folder).as_posix(): path for path in sorted(folder.rglob("*.pyc"))}


def relocate(files: Mapping[str, Path], folder: str, arch: Arch) -> None:
    """Make the programs in these files load everything from a folder of the machine.

    Args:
        files: Path in the payload -> file on the build host. Programs are changed in place.
        folder: Where bin/ and lib/ will be on the machine, such as /run/nodebake_layers/0123456789abcdef.
        arch: The architecture of the programs.
    """
    for name, path in files.items():
        if name.startswith("bin/") and _is_elf(path):
            _patchelf("--set-interpreter", f"{folder}/lib/{_LOADER[arch]}", path)
            # DT_RPATH, unlike DT_RUNPATH, also applies to the libraries of libraries.
            _patchelf("--force-rpath", "--set-rpath", f"{folder}/lib", path)


def _selected(selection: Selection, folder: Path) -> dict[str, Path]:
    """Return the selected files: path in the runtime -> unpacked file. Raises BakeError if a pattern matches none."""
    files: dict[str, Path] = {}
    for package, patterns in selection.items():
        for pattern in patterns:
            # Debian splits Python into several packages. A package that only depends on others contains nothing itself.
            matches = [path for path in folder.glob(f"*/{pattern}") if path.exists()]
            if not matches:
                raise BakeError(
                    f"the Debian package {package} does not provide {pattern}",
                    where="overlays/packages.yaml",
                    remedy="correct the path: apt-file list PACKAGE",
                )
            for match in matches:
                for path in sorted(match.rglob("*")) if match.is_dir() else [match]:
                    if not path.is_dir() and not _is_outside(path):
                        files[_target(path.relative_to(folder))] = path.resolve()
    return files


def _is_outside(path: Path) -> bool:
    """Return whether the file is a link to an absolute path, such as a configuration file in /etc."""
    return path.is_symlink() and path.readlink().is_absolute()


def _target(path: Path) -> str:
    """Return where a file of a package goes: haproxy/usr/sbin/haproxy -> bin/haproxy."""
    name = PurePosixPath(*path.parts[1:])
    for source, target in _FOLDERS.items():
        if name.is_relative_to(source):
            rest = name.relative_to(source)
            if any(fnmatchcase(rest.parts[0], triplet) for triplet in TRIPLETS.values()):
                rest = PurePosixPath(*rest.parts[1:])
            return f"{target}/{rest}"
    raise ValueError(f"{name} is in none of {', '.join(_FOLDERS)}")


def _with_libraries(files: Mapping[str, Path], folder: Path, arch: Arch) -> dict[str, Path]:
    """Add all libraries that the files need, by the names under which they are loaded."""
    libraries = {path.name: path for path in sorted(folder.glob(f"*/usr/lib/{TRIPLETS[arch]}/*.so*"))}
    complete = dict(files)
    waiting = [path for path in files.values() if _is_elf(path)]
    names = [_LOADER[arch], *_LOADED_LATER]
    while waiting or names:
        for name in names:
            if f"lib/{name}" in complete:
                continue
            if name not in libraries:
                raise BakeError(
                    f"no Debian package provides the library {name}",
                    where="overlays/packages.yaml",
                    remedy="add the package that contains it",
                )
            complete[f"lib/{name}"] = libraries[name].resolve()
            waiting.append(libraries[name].resolve())
        names = _patchelf("--print-needed", waiting.pop()).split() if waiting else []
    return complete


def _pack(files: Mapping[str, Path], target: Path) -> None:
    """Write an archive whose bytes depend only on the names and contents of the files."""
    with tarfile.open(target, "w", format=tarfile.GNU_FORMAT) as tar:
        for name, path in sorted(files.items()):
            info = tarfile.TarInfo(name)
            info.size = path.stat().st_size
            info.mode = 0o755 if name.startswith("bin/") or name.rpartition("/")[2].startswith("ld-") else 0o644
            with path.open("rb") as file:
                tar.addfile(info, file)


def _is_elf(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def _patchelf(*arguments: str | Path) -> str:
    """Run the program of the Python package patchelf. Return its output."""
    program = Path(sysconfig.get_path("scripts")) / "patchelf"
    result = subprocess.run([program, *arguments], capture_output=True, text=True)
    if result.returncode:
        raise BakeError(f"patchelf failed: {result.stderr.strip()[:500]}", where=arguments[-1], remedy="run doit again")
    return result.stdout
