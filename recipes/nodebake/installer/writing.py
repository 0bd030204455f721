"""Write the disk, so that a power cut leaves either a complete installation or a disk that counts as empty.

Firmware, GRUB and Linux ignore a GPT without its protective MBR. A mark takes the MBR's place before anything else is
written, and again while the disk is read back. Each of these changes writes one sector.
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple

from nodebake.installer import disks, encryption
from nodebake.installer.programs import mounted, run
from nodebake.installer.seed import Seed
from nodebake.protocol import disk_layout
from nodebake.protocol.errors import AgentError

_MOUNT_POINT = Path("/written")
_CHUNK = 1 << 20  # bytes


class Partition(NamedTuple):
    """A written partition. Offset and size are in bytes."""

    uuid: str
    offset: int
    size: int


class Written(NamedTuple):
    """A disk that is complete, except for its MBR."""

    device: str
    mbr: bytes
    esp: Partition
    root: Partition

    def read_back(self, esp: disk_layout.Files, root: disk_layout.Files, seed: Seed) -> None:
        """Raise OSError unless the partitions have these files."""
        with self._uncached(self.esp) as device, mounted(device, "vfat", _MOUNT_POINT) as folder:
            compare(folder, esp)
        with (
            self._uncached(self.root) as partition,
            encryption.unlocked(partition) if seed.settings.recovery_recipient else nullcontext(partition) as device,
            mounted(device, "ext4", _MOUNT_POINT) as folder,
        ):
            compare(
                folder, {name: root[name] for name in root if name not in (disk_layout.TARBALL, disk_layout.PAYLOAD)}
            )
            # The tarball may not fit into memory, so its copy came from the drive, and needs its own verification.
            try:
                seed.verify_tarball(folder / disk_layout.TARBALL, seed.payload and folder / disk_layout.PAYLOAD)
            except AgentError as error:
                raise OSError("node.tar differs from the original") from error

    def commit(self) -> None:
        """Make the disk bootable."""
        _replace_mbr(self.device, self.mbr)

    @contextmanager
    def _uncached(self, partition: Partition) -> Iterator[str]:
        """Yield a new device for a partition. Its data comes from the disk, not from the page cache."""
        run("blockdev", "--flushbufs", self.device)
        extent = (f"--offset={partition.offset}", f"--sizelimit={partition.size}")
        device = run("losetup", "--find", "--show", "--read-only", "--direct-io=on", *extent, self.device).strip()
        try:
            yield device
        finally:
            run("losetup", "--detach", device)


def write(device: str, owner: str, definitions: Path) -> Written:
    """Overwrite a disk with the partitions from disk_layout.write_definitions(), or raise OSError."""
    mark = disks.unfinished_mark(owner)
    _replace_mbr(device, mark)
    # Discarding would remove the mark. In an initrd, the default root is /sysroot.
    options = ["--empty=force", "--discard=no", "--root=/", "--seed=random", "--dry-run=no", "--json=short"]
    options += ["--tpm2-pcrs="]  # with a PCR, an update of the firmware could lock the machine out
    try:
        report = run("systemd-repart", f"--definitions={definitions}", *options, device)
    finally:
        mbr = _replace_mbr(device, mark)
    esp, root = (Partition(entry["uuid"], entry["offset"], entry["raw_size"]) for entry in json.loads(report))
    return Written(device, mbr, esp, root)


def compare(folder: Path, files: Mapping[str, bytes | Path]) -> None:
    """Raise OSError unless a folder has these files."""
    for name, content in files.items():
        original = io.BytesIO(content) if isinstance(content, bytes) else content.open("rb")
        with original, (folder / name).open("rb") as copy:
            while (chunk := original.read(_CHUNK)) == copy.read(_CHUNK):
                if not chunk:
                    break
            else:
                raise OSError(f"{name} differs from the original")


def _replace_mbr(device: str, content: bytes) -> bytes:
    """Write the first bytes of a disk, and return the previous bytes."""
    with Path(device).open("r+b", buffering=0) as file:
        previous = file.read(disks.MBR_BYTES)
        os.pwrite(file.fileno(), content, 0)
        os.fsync(file.fileno())
    return previous
