"""Write a small partitioned disk image."""

from __future__ import annotations

import subprocess
from pathlib import Path

from recipes.formats.gpt import SECTOR

MIB = 1 << 20
SECTORS = 24 * MIB // SECTOR
SCRIPT = """\
label: gpt
label-id: 6A5F7A2E-0E43-4E0B-9F6F-0F1E2D3C4B5A
first-lba: 34
14: start=2048, size=6144, type=21686148-6449-6E6F-744E-656564454649
15: start=8192, size=8192, type=uefi, name="EFI äö"
1: start=16384, size=30720, type=4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709, attrs="GUID:59"
"""


def partitioned(path: Path) -> Path:
    """A disk as Debian's cloud images are laid out."""
    with path.open("wb") as file:
        file.truncate(SECTORS * SECTOR)
    subprocess.run(["sfdisk", "--quiet", path], input=SCRIPT, text=True, check=True)
    return path
