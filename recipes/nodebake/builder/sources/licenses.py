"""Name the licences of Debian packages and Go modules. A licence that is not known is left out, and never guessed."""

import re
from functools import cache
from pathlib import Path

import yaml
from debian.deb822 import Deb822

from nodebake.builder.util.portable_yaml import LOADER

GO_LICENSES = Path(__file__).with_name("go-licenses.yaml")

# Debian's short name in lower case -> identifier of the SPDX License List. Other licences keep their names.
_SPDX = {
    name.lower(): name
    for name in (
        "0BSD",
        "Apache-2.0",
        "BSD-2-Clause",
        "BSD-3-Clause",
        "BSD-4-Clause",
        "BSL-1.0",
        "CC-BY-4.0",
        "CC-BY-SA-4.0",
        "CC0-1.0",
        "ISC",
        "MIT",
        "MPL-2.0",
        "Python-2.0",
        "Unlicense",
        "X11",
        "Zlib",
    )
}
_SPDX |= {"apache-2": "Apache-2.0", "expat": "MIT"}
_SPDX |= {
    f"{spelling.lower()}{plus}": f"{name}-{suffix}"
    for name in ("GPL-1.0", "GPL-2.0", "GPL-3.0", "LGPL-2.0", "LGPL-2.1", "LGPL-3.0")
    for spelling in (name, name.removesuffix(".0"))
    for plus, suffix in (("", "only"), ("+", "or-later"))
}
SPDX_IDS = frozenset(_SPDX.values())

# The main licences of Debian 13's sources whose copyright files are prose. This table is maintained by hand.
_MAIN_LICENSES = {
    "amd64-microcode": ("AMD microcode licence (non-free)",),
    "busybox": ("GPL-2.0-only",),
    "debian-archive-keyring": ("GPL-2.0-or-later",),
    "gcc-14": ("GPL-3.0-or-later WITH GCC-exception-3.1",),  # of the runtime libraries
    "gnutls28": ("LGPL-2.1-or-later",),  # of the library
    "grub-efi-amd64-signed": ("GPL-3.0-or-later",),  # of GRUB: the copyright file covers only the packaging
    "grub-efi-arm64-signed": ("GPL-3.0-or-later",),
    "intel-microcode": ("Intel microcode licence (non-free)",),
    "jinja2": ("BSD-3-Clause",),
    "krb5": ("BSD-2-Clause",),
    "libpcap": ("BSD-3-Clause",),
    "libtasn1-6": ("LGPL-2.1-or-later",),  # of the library
    "libxcrypt": ("LGPL-2.1-or-later",),
    "markupsafe": ("BSD-3-Clause",),
    "nfs-utils": ("BSD-3-Clause", "GPL-2.0-or-later"),
    "python3-defaults": ("Python-2.0",),
    "python3.13": ("Python-2.0",),
    "pyyaml": ("MIT",),
    "rtmpdump": ("LGPL-2.1-or-later",),  # of the library
    "tcpdump": ("BSD-3-Clause", "BSD-4-Clause"),
}


@cache  # many packages share a copyright file, and parsing it is slow
def of_debian_source(name: str, copyright_text: str) -> tuple[str, ...]:
    """Return the licences of all files of a source package, except Debian's packaging.

    Args:
        name: The source package.
        copyright_text: Its copyright file: prose, or Debian's machine-readable copyright format 1.0 (DEP-5).

    Returns:
        Sorted names, each in SPDX_IDS or as Debian writes it. A choice such as "GPL-2+ or Artistic" stays one name.
    """
    names = set()
    if copyright_text.startswith("Format:"):
        for paragraph in Deb822.iter_paragraphs(copyright_text.splitlines(), use_apt_pkg=False):
            if "Format" in paragraph or re.search(r"(^|\s)(?!debian/)\S", paragraph.get("Files", "")):
                short_name = paragraph.get("License", "").partition("\n")[0].strip()
                names.add(_SPDX.get(short_name.lower(), short_name))
    return tuple(sorted(names - {""})) or _MAIN_LICENSES.get(name, ())


def of_go_module(path: str) -> tuple[str, ...]:
    """Return the licences of a Go module, or of "stdlib", as they are in the versions that Nodebake pins."""
    return tuple(_go_licenses().get(path, ()))


@cache
def _go_licenses() -> dict[str, list[str]]:
    return dict(yaml.load(GO_LICENSES.read_text(encoding="utf-8"), LOADER))  # noqa: S506 - it is a safe loader
