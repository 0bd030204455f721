"""Find the build host's Debian mirrors or Debian's default mirror, and the settings to reach them."""

import os
import platform
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from debian.deb822 import Deb822

SETTINGS = Path("/etc/apt")  # apt configuration of the build host
TEMPLATE = Path("/usr/share/python-apt/templates/Debian.info")  # Debian's default sources; Ubuntu has this file too

_CODENAMES = "bullseye|bookworm|trixie|forky|duke"
_ALIASES = "stable|oldstable|oldoldstable|testing|unstable|sid"
_SUFFIX = "(-updates|-proposed-updates|-backports(-sloppy)?)?/?"


class Source(NamedTuple):
    """One archive in the build host's apt configuration."""

    uri: str
    suites: tuple[str, ...]
    components: tuple[str, ...]


def candidates(mirror: str | None, security_mirror: str | None = None) -> tuple[list[str], dict[str, list[str]]]:
    """Find the URIs that may be Debian's archive.

    Args:
        mirror: URL or directory of the only archive to use, or None to use the build host's mirror or default.
        security_mirror: URL of the only security archive to use, or None to search for that archive.

    Returns:
        The URIs, the most likely first, and for each URI the possible URIs of its security archive.
    """
    if security_mirror is not None:
        uris, _ = candidates(mirror)
        return uris, {uri: [security_mirror] for uri in uris}
    if mirror is not None:
        uri = f"file:{mirror}" if mirror.startswith("/") else mirror
        return [uri], {uri: _usual_security_uris(uri)}
    is_debian = platform.freedesktop_os_release()["ID"] == "debian"
    # On other distributions, a suite such as "stable" belongs to a vendor's archive.
    releases = f"({_CODENAMES}|{_ALIASES})" if is_debian else f"({_CODENAMES})"
    uris = _configured(releases + _SUFFIX)
    security_uris = _configured(f"{releases}-security")
    if not (is_debian and uris):
        uris += _default()
    return uris, {uri: list(dict.fromkeys([*security_uris, *_usual_security_uris(uri)])) for uri in uris}


def connection_settings() -> str:
    """Return the build host's apt settings for HTTP, HTTPS and date checks, in the format of apt.conf."""
    sections = ("Acquire::http", "Acquire::https", "Acquire::Check-Date")
    command = ["apt-config", "dump", "--no-empty", *sections]
    result = subprocess.run(command, capture_output=True, text=True, env={**os.environ, "LC_ALL": "C"}, check=False)
    return result.stdout if result.returncode == 0 else ""


def _configured(suite: str) -> list[str]:
    """Return the URIs in the build host's apt configuration that have a suite which matches a regular expression."""
    sources = [source for source in _sources() if any(re.fullmatch(suite, name) for name in source.suites)]
    return list(dict.fromkeys(source.uri for source in sources if "main" in source.components))


def _default() -> list[str]:
    """Return the first URI in python-apt's template, if any. Its README.templates has the format."""
    entries = Deb822.iter_paragraphs(TEMPLATE.read_bytes(), use_apt_pkg=False) if TEMPLATE.is_file() else ()
    return [entry["BaseURI"] for entry in entries if "BaseURI" in entry][:1]


def _usual_security_uris(uri: str) -> list[str]:
    """Return the usual URIs of a mirror's security archive: http://host/debian -> http://host/debian-security."""
    base = uri.rstrip("/")
    return [f"{base}-security", f"{base.rsplit('/', 1)[0]}/debian-security"] if not base.endswith("-security") else []


def _sources() -> Iterator[Source]:
    """Yield the archives of binary packages in sources.list, *.list and *.sources, in the order of apt."""
    for file in (SETTINGS / "sources.list", *sorted((SETTINGS / "sources.list.d").glob("*"))):
        if file.suffix not in (".list", ".sources") or not file.is_file():
            continue
        for source in _deb822_format(file) if file.suffix == ".sources" else _one_line_format(file):
            for uri in _expand(source.uri):
                yield source._replace(uri=uri)


def _deb822_format(file: Path) -> Iterator[Source]:
    with file.open(errors="replace") as lines:
        # apt too separates paragraphs by empty lines only, not by spaces.
        for fields in Deb822.iter_paragraphs(lines, strict={"whitespace-separates-paragraphs": False}):
            if "deb" in fields.get("Types", "").split() and fields.get("Enabled") != "no":
                for uri in fields.get("URIs", "").split():
                    suites = tuple(fields.get("Suites", "").split())
                    components = tuple(fields.get("Components", "").split())
                    yield Source(uri, suites, components)


def _one_line_format(file: Path) -> Iterator[Source]:
    """Yield the archives in a file with one source per line. python-debian does not read this older format."""
    for line in file.read_text(errors="replace").splitlines():
        if match := re.match(r"\s*deb\s+(?:\[[^]]*\]\s*)?(\S+)\s+(\S+)\s+([^#]*)", line):
            yield Source(match[1], (match[2],), tuple(match[3].split()))


def _expand(uri: str) -> list[str]:
    """Return the URIs of a mirror list file, or the URI itself. Return nothing for an unsupported URI, such as cdrom:.

    Debian's cloud images configure apt with a mirror list file.
    """
    if match := re.match(r"mirror(?:\+file)?:(?:file:)?/*(/.*)", uri):
        mirror_list = Path(match[1])
        lines = mirror_list.read_text(errors="replace").splitlines() if mirror_list.is_file() else []
        return [_as_apt_prints(line.split()[0]) for line in lines if line.strip() and not line.startswith("#")]
    return [_as_apt_prints(uri)] if re.match(r"(https?|file|copy):", uri) else []


def _as_apt_prints(uri: str) -> str:
    return re.sub(r"^(file|copy):/+", r"\1:/", uri)
