"""Check that the machines have the kernel modules of the cluster file, and the shared libraries of the components."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from elftools.common.exceptions import ELFError
from elftools.elf.elffile import ELFFile

from nodebake.builder.clusterfile import locations
from nodebake.builder.model.cluster import Arch, Cluster
from nodebake.builder.model.files import Fetched
from nodebake.builder.model.findings import Loc
from nodebake.builder.util.errors import BakeError, BakeErrors

PATHS = ("usr/lib/modules/*/modules.*", "usr/lib/*-linux-gnu/*.so*")  # the files of the image that the checks read
GLIBC = re.compile(r"(ld-linux-[\w-]+|lib(c|dl|m|pthread|resolv|rt))\.so\.\d")


def check(cluster: Cluster, arch: Arch, programs: Iterable[Fetched], root: Path) -> None:
    """Raise BakeErrors for each module and each program's libraries that the image lacks. root has its PATHS."""
    errors = list(_missing_modules(cluster, arch, root))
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
        remedy=f"Set another {'.'.join(loc)}. Outside of containers, operatingSystem.extraPackages can add a library.",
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
    for loc, written in _listed_modules(document, arch):
        name = written.replace("-", "_")
        if name in modules or any(fnmatchcase(name, alias) for alias in aliases):
            continue
        reason = f"Debian's kernel for {arch} has no such module"
        remedy = "Remove it, or install your own Linux with operatingSystem.type: none."
        if f"/{name}.ko" in index["modules.order"]:
            reason = "the operating system image leaves it out"
        elif similar := difflib.get_close_matches(name, modules, n=1, cutoff=0.8):
            remedy = f"Did you mean {similar[0]}?"
        yield BakeError(f"cannot load the kernel module {written}: {reason}", where=document.place(*loc), remedy=remedy)


def _listed_modules(document: locations.Document, arch: Arch) -> Iterator[tuple[Loc, str]]:
    top = document.root.value
    machines = [((key, at), entry) for key in ("nodes", "pools") for at, entry in enumerate(top.get(key, ()))]
    for loc, entry in [((), top), *machines]:
        if entry is top or entry.get("arch", top.get("arch", "amd64")) == arch:
            for at, name in enumerate(entry.get("operatingSystem", {}).get("kernelModules", ())):
                yield (*loc, "operatingSystem", "kernelModules", at), name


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
