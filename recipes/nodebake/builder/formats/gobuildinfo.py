"""Read the build information of a Go program from its ELF file: the toolchain and modules that `go version -m` prints.

Go's linker writes this information into the section .go.buildinfo. The format is that of Go's package debug/buildinfo.
The section starts with a magic number and flags. Two strings follow at offset 32, each after its length: the Go version
and the module list.
"""

from dataclasses import dataclass
from pathlib import Path

from elftools.common.exceptions import ELFError
from elftools.elf.elffile import ELFFile

_MAGIC = b"\xff Go buildinf:"
_INLINE = 2  # flag: the strings are in the section itself, as in all programs since Go 1.18
_GUARD = 16  # bytes; length of the markers before and after the module list
_NO_VERSION = ("", "(devel)", "v0.0.0", "v0.0.0-00010101000000-000000000000")
_LARGEST = 2 << 20  # bytes; maximum size of the section


@dataclass(frozen=True, slots=True)
class Module:
    path: str
    version: str  # empty if the module was built from a folder, and the program names no version


@dataclass(frozen=True, slots=True)
class BuildInfo:
    """The build information of a Go program.

    Attributes:
        go: Version of the toolchain, such as "go1.27.5".
        package: Import path of the main package.
        modules: The linked modules, including the main module.
    """

    go: str
    package: str
    modules: tuple[Module, ...]

    def module_of(self, package: str) -> Module | None:
        """Return the module that contains a package, or None if the program has no such module."""
        candidates = [module for module in self.modules if f"{package}/".startswith(f"{module.path}/")]
        return max(candidates, key=lambda module: len(module.path), default=None)


def read(program: Path) -> BuildInfo | None:
    """Return the build information of a program, or None if the file is unreadable or has no build information."""
    try:
        return _parse(_section(program))
    except OSError, ValueError, LookupError, OverflowError, ELFError:  # for example an empty or damaged file
        return None


def _parse(section: bytes) -> BuildInfo | None:
    if not section.startswith(_MAGIC) or not section[15] & _INLINE:
        return None
    go, rest = _text(section[32:])
    module_list, _ = _text(rest)
    package = ""
    modules = list[Module]()
    for line in module_list[_GUARD:-_GUARD].decode().splitlines():
        kind, *fields = line.split("\t")
        if kind == "path":
            package = fields[0]
        elif kind in ("mod", "dep"):
            modules.append(Module(fields[0], "" if fields[1] in _NO_VERSION else fields[1]))
        elif kind == "=>" and fields[1] not in _NO_VERSION:  # another module, not a folder, replaces the previous line
            modules[-1] = Module(fields[0], fields[1])
    return BuildInfo(go.decode(), package, tuple(modules))


def _section(program: Path) -> bytes:
    """Return the content of the section .go.buildinfo, or b"" if the program has none."""
    with program.open("rb") as file:
        section = ELFFile(file).get_section_by_name(".go.buildinfo")
        return section.data() if section and section.data_size <= _LARGEST else b""


def _text(data: bytes) -> tuple[bytes, bytes]:
    """Split data into its first string and the remaining bytes.

    The length comes before the string, as a varint: 7 bits per byte, least significant first. The last byte of the
    length is below 128.
    """
    length = shift = position = 0
    while True:
        byte = data[position]
        length |= (byte & 0x7F) << shift
        shift = shift + 7
        position = position + 1
        if byte < 0x80:
            return data[position : position + length], data[position + length :]
