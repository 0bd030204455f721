"""Read the .deb files that operatingSystem.extraPackages names."""

import lzma
import re
import tarfile
import zlib
from collections.abc import Collection, Iterable
from pathlib import Path

from debian.arfile import ArError
from debian.debfile import DebFile

from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.model.cluster import LocalPackage
from nodebake.builder.util.hashing import sha256_of


def read(path: Path, architectures: Collection[str], earlier: Iterable[LocalPackage]) -> LocalPackage:
    """Return the package in a file. Raise Malformed if it is damaged, repeated, or for none of the architectures."""
    if ":" in str(path):  # apt takes the rest for an architecture, and resolves no dependency
        raise Malformed(f"cannot add {path}: apt ignores a path with a colon", "Rename the file or its directory.")
    try:
        with path.open("rb") as file:
            control = DebFile(fileobj=file).debcontrol()
        name, version, arch = (control.get(field, "") for field in ("Package", "Version", "Architecture"))
        if not re.fullmatch(r"[a-z0-9][a-z0-9+.-]+ (\d+:)?\d[A-Za-z0-9.+~-]*", f"{name} {version}"):
            raise ValueError("its name or version is malformed")
    except (ArError, EOFError, OSError, ValueError, lzma.LZMAError, tarfile.TarError, zlib.error) as error:
        remedy = "Run: apt install zstd" if "running command 'unzstd" in str(error) else "Obtain the file again."
        raise Malformed(f"cannot read {path.name} as a Debian package: {error}", remedy) from error
    if arch not in ("all", *architectures):
        remedy = f"Use the package for {' or '.join(sorted(architectures))}."
        raise Malformed(f"cannot add {path.name}: no machine has the architecture {arch}", remedy)
    if any(other.name == name and (other.suits(arch) or arch == "all") for other in earlier):
        raise Malformed(f"cannot add {path.name}: another file has the package {name} too", "Remove one of them.")
    return LocalPackage(path, name, version, arch, sha256_of(path))
