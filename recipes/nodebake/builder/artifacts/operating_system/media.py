"""Collect the files that make an ISO bootable, and write boot.iso, which machines with thin media share."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.operating_system import image, installer
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.formats.iso import EFI_IMAGE
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol import os_image
from nodebake.protocol.installer_settings import ARCHIVE

LABEL = "nodebake-boot"
GRUB_CONFIG = "EFI/debian/grub.cfg"
IPXE_SCRIPT = b"""\
#!ipxe
# Start boot.iso from the folder of this script. The HTTP server must support range requests.
sanboot --no-describe boot.iso
"""


@dataclass(frozen=True, slots=True)
class BootFiles:
    """The boot loaders, the operating system and the installer. They contain nothing of a cluster.

    Attributes:
        contents: Path in the ISO -> content, or the file to copy.
        digests: Path in the ISO -> SHA-256 (hex). Each seed has a signed copy.
    """

    contents: Mapping[str, bytes | Path]
    digests: Mapping[str, str]

    @classmethod
    def from_image(cls, system: OsImage) -> BootFiles:
        contents: dict[str, bytes | Path] = {name: file.path for name, file in system.files.items()}
        digests = {name: file.sha256 for name, file in system.files.items()}
        for name, data in installer_files().items():
            contents[name] = data
            digests[name] = hashlib.sha256(data).hexdigest()
        return cls(contents, digests)

    @classmethod
    def from_extracted(cls, files: Mapping[str, Path], digests: Mapping[str, str]) -> BootFiles | None:
        """Return the boot files among the files of an untrusted ISO, or None unless they have these digests."""
        if any(name not in files or hash_file(files[name]) != sha256 for name, sha256 in digests.items()):
            return None
        # As in from_image(), because copied files have another place in an ISO.
        copied = (*os_image.SLOT_FILES, EFI_IMAGE)
        return cls({name: files[name] if name in copied else files[name].read_bytes() for name in digests}, digests)

    def write_iso(self, target: Path) -> None:
        """Write boot.iso. Every user may read it, so that a web server can."""
        seed.write_iso(self.contents, target, label=LABEL, mtime=image.MTIME)
        target.chmod(0o644)


def installer_files() -> dict[str, bytes]:
    """Return the boot files that do not come from the operating system image."""
    return {ARCHIVE: installer.archive(), GRUB_CONFIG: installer.grub_config()}
