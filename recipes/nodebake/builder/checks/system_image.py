"""Check that the machines have the cluster file's kernel modules and units, and the components' shared libraries."""

import difflib
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import filterfalse
from pathlib import Path
from typing import Any

from elftools.common.exceptions import ELFError
from elftools.elf.elffile import ELFFile

from nodebake.builder.clusterfile import locations, spellings
from nodebake.builder.model.cluster import Arch, Cluster
from nodebake.builder.model.files import Fetched
from nodebake.builder.model.findings import Loc
from nodebake.builder.model.machine import UNIT_FOLDER, can_be_enabled, unit_file_names
from nodebake.builder.util.errors import BakeError, BakeErrors

# The files of the image that the checks read
PATHS = ("usr/lib/modules/*/modules.*", "usr/lib/*-linux-gnu/*.so*", "usr/lib/systemd/system/*")
GLIBC = re.compile(r"(ld-linux-[\w-]+|lib(c|dl|m|pthread|resolv|rt))\.so\.\d")


def check(cluster: Cluster, arch: Arch, programs: Iterable[Fetched], root: Path) -> None:
    """Raise BakeErrors for the modules, units and libraries that the image lacks. root has its PATHS."""
    errors = [*_missing_modules(cluster, arch, root), *_missing_units(cluster, arch, root)]
    for program in programs:
        if missing := list(_missing_libraries(program.path, root)):
            errors.append(unusable(program, missing, "the operating system", cluster))
    if errors:
        raise BakeErrors(errors)


def unusable(program: Fetched, missing: Iterable[str], environment: str, cluster: Cluster) -> BakeError:
    """Return the error for a program whose environment lacks these libraries, at the component's version."""
    component = program.origin.component
    loc = ("kubernetes", "version") if component == "kubernetes" else ("versions", component)
    return BakeError(
        f"cannot use {program.name} {program.origin.version}: {environment} lacks {', '.join(missing)}",
        where=locations.parse(cluster.file).place(*loc),
        remedy=f"Set another {'.'.join(loc)}. Outside containers, operatingSystem.extraPackages can add a library.",
    )


def _missing_modules(cluster: Cluster, arch: Arch, root: Path) -> Iterator[BakeError]:
    """Yield an error for each entry of kernelModules that modprobe would not find in the image unpacked at root."""
    # To modprobe, "-" and "_" are the same.
    index = {path.name: path.read_text("latin-1").replace("-", "_") for path in root.glob(PATHS[0])}
    modules = set(re.findall(r"(\w+)\.ko", index["modules.dep"] + index["modules.builtin"]))
    own_files = {file for node in cluster.nodes if node.system for file in node.system.files}
    rules = [file.data.decode("latin-1").replace("-", "_") for file in own_files if "/modprobe.d/" in file.path]
    aliases = re.findall(r"(?m)^(?:alias|install)\s+([^\s:]+)\s", "\n".join([index["modules.alias"], *rules]))
    aliases += re.findall(r"\.alias=([^\0:]+)\0", index["modules.builtin.modinfo"])
    document = locations.parse(cluster.file)
    for loc, written in _listed(document, arch, "kernelModules"):
        name = written.replace("-", "_")
        if name in modules or any(fnmatchcase(name, alias) for alias in aliases):
            continue
        reason = f"Debian's kernel for {arch} has no such module"
        remedy = "Remove it, or add a .deb file with the module to operatingSystem.extraPackages."
        if similar := difflib.get_close_matches(name, modules, n=1, cutoff=0.8):
            remedy = f"Did you mean {similar[0]}?"
        yield BakeError(f"cannot load the kernel module {written}: {reason}", where=document.place(*loc), remedy=remedy)


def _missing_units(cluster: Cluster, arch: Arch, root: Path) -> Iterator[BakeError]:
    """Yield an error for each entry of units that a machine can enable neither from its files nor from the image."""
    # systemctl refuses to enable a unit by an alias.
    in_image = {
        path.name: path.read_bytes() for path in root.glob(PATHS[2]) if path.is_file() and not path.is_symlink()
    }
    reasons = {}
    for system, name in {node.system: node.name for node in cluster.nodes if node.system and node.arch == arch}.items():
        for unit in filterfalse(system.defines, system.units):
            texts = [in_image[file] for file in unit_file_names(unit) if file in in_image]
            if not texts:
                reasons[unit] = f"{name} has no such unit"
            elif not any(map(can_be_enabled, [*texts, *(file.data for file in system.files_of(unit))])):
                reasons[unit] = "it has no [Install] section with WantedBy"
    document = locations.parse(cluster.file)
    for loc, unit in _listed(document, arch, "units"):
        if unit in reasons:
            remedy = f"Correct the name, or add {UNIT_FOLDER}/{unit} to operatingSystem.files."
            yield BakeError(f"cannot enable {unit}: {reasons[unit]}", where=document.place(*loc), remedy=remedy)


def _listed(document: locations.Document, arch: Arch, setting: str) -> Iterator[tuple[Loc, str]]:
    top = document.root.value
    machines = [((key, at), entry) for key in ("nodes", "pools") for at, entry in enumerate(top.get(key, ()))]
    for loc, entry in [((), top), *machines]:
        if entry is top or spellings.choice([arch], entry.get("arch", top.get("arch", "amd64"))) == arch:
            for at, name in enumerate(entry.get("operatingSystem", {}).get(setting, ())):
                yield (*loc, "operatingSystem", setting, at), name


def needed_libraries(program: Path) -> dict[str, set[str]]:
    """Return file name -> symbol versions (such as GLIBC_2.34) for the loader and the libraries of a program."""
    needed: dict[str, set[str]] = {}
    with program.open("rb") as stream, suppress(ELFError):  # the closure check reports files that are not programs
        elf: Any = ELFFile(stream)  # its annotations do not narrow sections by their type
        for loader in elf.iter_segments("PT_INTERP"):
            needed[Path(loader.get_interp_name()).name] = set()
        for segment in elf.iter_segments("PT_DYNAMIC"):
            needed |= {tag.needed: set() for tag in segment.iter_tags("DT_NEEDED")}
        for section in elf.iter_sections("SHT_GNU_verneed"):
            for library, versions in section.iter_versions():
                needed[library.name] = {version.name for version in versions}
    return needed


def _missing_libraries(program: Path, root: Path) -> Iterator[str]:
    """Yield the libraries and symbol versions that a program needs, and that the image unpacked at root lacks."""
    libraries = {path.name: path for path in root.glob(PATHS[1]) if path.exists()}
    for name, versions in needed_libraries(program).items():
        if name not in libraries:
            yield name
            continue
        with libraries[name].open("rb") as stream:
            sections: Any = ELFFile(stream).iter_sections("SHT_GNU_verdef")
            defined = {next(names).name for section in sections for _, names in section.iter_versions()}
        yield from (f"{version} of {name}" for version in sorted(versions - defined))
