"""Collect the files that make an ISO bootable, and write boot.iso, which machines with thin media share."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.operating_system import image, installer
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.formats.archive import Blob
from nodebake.protocol import os_image
from nodebake.protocol.artifacts.installer_settings import ARCHIVE
from nodebake.protocol.artifacts.manifest import Part

LABEL = "nodebake-boot"
GRUB_CONFIG = "EFI/debian/grub.cfg"
_LARGEST_LOAD = 250_000_000  # bytes; some firmware has failed with an initrd of 241 MiB (omarchy-iso#128)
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
        parts: The same files, for the manifest of each seed.
    """

    contents: Mapping[str, bytes | Path]
    parts: Sequence[Part]

    @classmethod
    def from_image(cls, system: OsImage) -> BootFiles:
        contents: dict[str, bytes | Path] = {name: file.path for name, file in system.files.items()}
        parts = [Part(name, file.sha256, file.size) for name, file in system.files.items()]
        for name, data in installer_files().items():
            contents[name] = data
            parts.append(Blob.of(name, data).part)
        return cls(contents, sorted(parts))

    def write_iso(self, target: Path) -> None:
        """Write boot.iso. Every user may read it, so that a web server can."""
        seed.write_iso(self.contents, target, label=LABEL, mtime=image.MTIME)
        target.chmod(0o644)


def suits_network_boot(system: OsImage) -> bool:
    """Return whether firmware can be expected to load the initrd together with a copy of each boot file."""
    return sum(system.files[name].size for name in (os_image.INITRD, *os_image.SLOT_FILES)) <= _LARGEST_LOAD


def installer_files() -> dict[str, bytes]:
    """Return the boot files that do not come from the operating system image."""
    return {ARCHIVE: installer.archive(), GRUB_CONFIG: installer.grub_config()}
