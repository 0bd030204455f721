"""Read the build information of a Go program from its ELF file: the toolchain and modules that `go version -m` prints.

Go's linker writes this information into the section .go.buildinfo. The format is that of Go's package debug/buildinfo.
The section starts with a magic number and flags. Two strings follow at offset 32, each after its length: the Go version
and the module list.
"""

from __future__ import annotations

import mmap
import struct
from dataclasses import dataclass
from pathlib import Path

_SECTION = b".go.buildinfo"
_MAGIC = b"\xff Go buildinf:"
_INLINE = 2  # flag: the strings are in the section itself, as in all programs since Go 1.18
_GUARD = 16  # bytes; length of the markers before and after the module list
_SECTION_HEADER = struct.Struct("<IIQQQQ")  # name, type, flags, address, offset, size
_NO_VERSION = ("", "(devel)", "v0.0.0", "v0.0.0-00010101000000-000000000000")
_LARGEST = 1 << 20  # bytes; maximum size of a string


@dataclass(frozen=True, slots=True)
class Module:
    path: str
    version: str  # empty if the module was built from a folder, and the program names no version


@dataclass(frozen=True, slots=True)
class BuildInfo:
    """The build information of a Go program.

    Attributes:
        go: Version of the toolchain, such as "go1.26.8".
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
        with program.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            return _read(data)
    except (OSError, ValueError, LookupError, OverflowError, struct.error):  # for example an empty or damaged file
        return None


def _read(data: mmap.mmap) -> BuildInfo | None:
    section = _section(data)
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


def _section(data: mmap.mmap) -> bytes:
    """Return the content of the section .go.buildinfo, or b"" if the file has none.

    Only 64-bit little-endian ELF files are supported. Programs for amd64 and arm64 have this format.
    """
    if data[:6] != b"\x7fELF\x02\x01":
        return b""
    (table,) = struct.unpack_from("<Q", data, 0x28)
    size, count, names = struct.unpack_from("<HHH", data, 0x3A)
    headers = [_SECTION_HEADER.unpack_from(data, table + number * size) for number in range(count)]
    strings = headers[names][4]
    for name, _, _, _, offset, length in headers:
        if data[strings + name : strings + name + len(_SECTION) + 1] == _SECTION + b"\0":
            return data[offset : offset + min(length, 2 * _LARGEST)]
    return b""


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
