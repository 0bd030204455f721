"""Sources and licences are read from packages that dpkg-deb has built."""

import hashlib
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from cyclonedx.spdx import is_supported_id

from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.sources import licenses
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.debian import metadata
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file

COPYRIGHT = b"""\
Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/

Files: *
License: LGPL-2.1+
 The text, which is not UTF-8: \xff

Files: debian/extra
 lib/*
License: GPL-2 or Expat

Files: debian/*
License: GPL-3

License: GPL-3
 The text.
"""
LICENSES = ("GPL-2 or Expat", "LGPL-2.1-or-later")


@pytest.fixture
def cache(tmp_path: Path) -> Cache:
    return Cache(tmp_path)


def deb(cache: Cache, name: str, fields: str = "", text: bytes = b"") -> Fetched:
    """Build a package with further control fields and a copyright file, and add the package to the cache."""
    tree = cache.root / name
    (tree / "DEBIAN").mkdir(parents=True)
    (tree / "DEBIAN").chmod(0o755)
    (tree / "DEBIAN/control").write_text(f"Package: {name}\nVersion: 1:2-3+b1\nArchitecture: all\n{fields}\n")
    if text:
        member = f"usr/share/doc/{name}/copyright"
        (tree / member).parent.mkdir(parents=True)
        (tree / member).write_bytes(text)
        (tree / "DEBIAN/md5sums").write_text(f"{hashlib.md5(text, usedforsecurity=False).hexdigest()}  {member}\n")
    subprocess.run(["dpkg-deb", "--build", "-Zxz", "-z0", tree], check=True, capture_output=True)
    file = tree.with_suffix(".deb")
    sha256 = hash_file(file)
    return Fetched(file.name, cache.add(file, sha256), sha256, 1, Origin(name, "1:2-3+b1", "debian"))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ("", ["tool 1:2-3+b1"]),
        ("Source: suite", ["suite 1:2-3+b1"]),
        ("Source: suite (2-3)\nBuilt-Using: aa (= 1),\n bb (= 2:1)", ["suite 2-3", "aa 1", "bb 2:1"]),
        ("Static-Built-Using: aa (= 1)", ["tool 1:2-3+b1", "aa 1"]),
        ("Source: linux-signed-amd64 (6.1+1)\nBuilt-Using: linux (= 6.1-1)", ["linux 6.1-1"]),
    ],
)
def test_sources_have_the_names_of_debians_advisories(cache: Cache, fields: str, expected: list[str]) -> None:
    [package] = metadata.read([deb(cache, "tool", fields)], cache)
    assert [" ".join(source) for source in (package.source, *package.embedded)] == expected


def test_licences_come_from_the_same_source_and_are_not_guessed(cache: Cache) -> None:
    debs = [
        deb(cache, "library", "Source: tool"),
        deb(cache, "tool", text=COPYRIGHT),
        deb(cache, "binary", "Source: tool-signed-amd64\nBuilt-Using: tool (= 1:2-3+b1)"),
        deb(cache, "prose", text=b"Files: *\nLicense: compatible with the GPL\n"),
    ]
    assert [package.licenses for package in metadata.read(debs, cache)] == [LICENSES, LICENSES, LICENSES, ()]


def test_a_changed_copyright_file_in_the_cache_is_replaced(cache: Cache) -> None:
    debs = [deb(cache, "tool", text=COPYRIGHT)]
    expected = metadata.read(debs, cache)
    [copy] = cache.root.glob("copyright/*")
    copy.write_bytes(COPYRIGHT.replace(b"LGPL-2.1+", b"MIT"))
    assert metadata.read(debs, cache) == expected


def test_a_damaged_package_is_refused(cache: Cache) -> None:
    package = deb(cache, "tool")
    package.path.write_bytes(b"damaged")
    sha256 = hash_file(package.path)
    cache.path(sha256).write_bytes(b"damaged")
    with pytest.raises(BakeError, match="its copy in the cache is damaged"):
        metadata.read([package], cache)
    with pytest.raises(BakeError, match=r"cannot read tool\.deb"):
        metadata.read([replace(package, path=cache.path(sha256), sha256=sha256)], cache)


def test_cyclonedx_knows_each_identifier() -> None:
    assert [name for name in licenses.SPDX_IDS if not is_supported_id(name)] == []
