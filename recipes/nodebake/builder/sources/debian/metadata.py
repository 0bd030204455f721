"""Read from Debian packages which sources they were built from, and under which licences."""

import hashlib
import lzma
import re
import tarfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import NamedTuple

from debian.arfile import ArError
from debian.deb822 import Deb822
from debian.debfile import DebFile

from nodebake.builder.model.files import Fetched
from nodebake.builder.sources import licenses
from nodebake.builder.sources.cache import Cache
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError


class SourcePackage(NamedTuple):
    name: str
    version: str


@dataclass(frozen=True, slots=True)
class Package:
    """A binary package.

    Attributes:
        file: The .deb file.
        arch: Debian's name of the architecture, or "all".
        source: The source package. Debian's advisories name only source packages.
        embedded: Other sources whose code is linked into the package (Debian Policy 7.8).
        licenses: See licenses.of_debian_source(). Empty if they are unknown.
    """

    file: Fetched
    arch: str
    source: SourcePackage
    embedded: tuple[SourcePackage, ...]
    licenses: tuple[str, ...]


_packages: dict[tuple[Fetched, bytes | None], Package] = {}  # the sites of one command have the same packages


def read(
    debs: Iterable[Fetched], cache: Cache, copyrights: Mapping[str, bytes] = MappingProxyType({})
) -> list[Package]:
    """Return the metadata of packages, in the same order.

    Args:
        debs: The packages.
        cache: Has the packages, and receives their copyright files.
        copyrights: Package name -> its copyright file, where the caller has read that file already.

    Raises:
        BakeError: A package is damaged.
    """
    packages = [_read(deb, cache, copyrights.get(deb.origin.component)) for deb in debs]
    # A package may only link to the copyright file of another package from the same source (Debian Policy 12.5).
    by_source = {package.source: package.licenses for package in packages if package.licenses}

    def with_licenses(package: Package) -> Package:
        return replace(package, licenses=package.licenses or by_source.get(package.source, ()))

    # The signed part of a split kernel links to the copyright file of an unsigned part.
    return [with_licenses(_with_unsigned_source(with_licenses(package))) for package in packages]


def _with_unsigned_source(package: Package) -> Package:
    """Replace a source such as linux-signed-amd64, which only adds signatures. The advisories belong to linux."""
    if "-signed" in package.source.name and package.embedded:
        return replace(package, source=package.embedded[0], embedded=package.embedded[1:])
    return package


def _read(deb: Fetched, cache: Cache, copyright_file: bytes | None) -> Package:
    if cache.find(deb.sha256) is None:
        problem = f"cannot use {deb.name}: its copy in the cache is damaged"
        raise BakeError(problem, where=deb.path, remedy="run doit again")
    if (deb, copyright_file) not in _packages:
        _packages[deb, copyright_file] = _parse(deb, cache, copyright_file)
    return _packages[deb, copyright_file]


def _parse(deb: Fetched, cache: Cache, copyright_file: bytes | None) -> Package:
    try:
        with deb.path.open("rb") as file:
            archive = DebFile(fileobj=file)
            control = archive.debcontrol()
            text = copyright_file or _copyright(archive, deb.origin.component, cache)
    except (ArError, EOFError, lzma.LZMAError, tarfile.TarError) as error:
        remedy = "set `downloads.debianMirror` to another mirror"
        raise BakeError(f"cannot read {deb.name}: {error}", where=deb.path, remedy=remedy) from error
    source, *embedded = _sources(control)
    names = licenses.of_debian_source(source.name, text.decode(errors="replace"))
    return Package(deb, control["Architecture"], source, tuple(embedded), names)


def _sources(control: Deb822) -> list[SourcePackage]:
    """Return a package's own source, followed by the embedded sources."""
    name, _, version = control.get("Source", control["Package"]).partition(" ")
    relations = f"{control.get('Built-Using', '')}, {control.get('Static-Built-Using', '')}"
    embedded = [SourcePackage(*match) for match in re.findall(r"([^\s,]+)\s*\(=\s*([^\s)]+)\)", relations)]
    return [SourcePackage(name, version.strip("()") or control["Version"]), *embedded]


def _copyright(archive: DebFile, name: str, cache: Cache) -> bytes:
    """Return a package's copyright file, or b"" if its list of digests has no such file.

    The cache keeps a copy, because decompressing the kernel's package takes seconds. The copy is checked against the
    only digest that the verified package has for the file, an MD5.
    """
    member = f"usr/share/doc/{name}/copyright"
    digests = archive.md5sums(encoding="utf-8", errors="replace") if "md5sums" in archive.control else {}
    md5 = digests.get(member, "")
    if not re.fullmatch("[0-9a-f]{32}", md5):
        return b""
    copy = cache.root / "copyright" / md5
    text = copy.read_bytes() if copy.exists() else b""
    if hashlib.md5(text, usedforsecurity=False).hexdigest() != md5:
        text = _first_member(archive.data.tgz(), f"./{member}")
        atomic.write(copy, text)
    return text


def _first_member(tar: tarfile.TarFile, name: str) -> bytes:
    """Return the content of a member. Looking the member up by its name would decompress the archive twice."""
    for member in tar:
        if member.name == name and (content := tar.extractfile(member)):
            return content.read()
    return b""
