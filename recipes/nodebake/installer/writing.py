"""Write one or two disks, so that a power cut leaves each disk either complete or counting as empty.

Firmware, GRUB and Linux ignore a GPT without its protective MBR. A mark takes the MBR's place before anything else is
written. Loop devices stand in for the partitions until these have been read back, and sfdisk writes the MBR last.
All functions raise OSError.
"""

from __future__ import annotations

import io
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import BinaryIO
from uuid import uuid4

from nodebake.installer import disks, encryption
from nodebake.installer.disks import Disk, Esp
from nodebake.installer.programs import mounted, run
from nodebake.installer.seed import Seed
from nodebake.protocol import os_image
from nodebake.protocol.artifacts import disk_layout
from nodebake.protocol.artifacts.disk_layout import ARRAY, EMPTY_BYTES, ESP_SIZE, ESP_START, ROOT_START, Files
from nodebake.protocol.errors import AgentError

_MOUNT_POINT = Path("/written")
# With sectors of 4096 bytes, any disk can replace one half of a mirror. -K: a discard can take minutes.
_FORMAT_ROOT = ("mkfs.xfs", "-f", "-K", "-s", "size=4096", "-c", f"options={os_image.XFS_FEATURES}")
# In bytes
_CHUNK = 1 << 20
_BLOCK = 4096
_BOOT_CODE = 440  # the part of the MBR that sfdisk keeps
_BACKUP_GPT = 5 * _BLOCK
_ARRAY_HEADER = 16 << 20  # md's superblock and bitmap


class Installation:
    """The contents of the boot disks. Two disks get an ESP each, and a RAID 1 for the root file system.

    Args:
        recovery_key: None if the root file system is not to be encrypted.
    """

    def __init__(
        self, targets: Sequence[Disk], seed: Seed, esp: Files, root: Files, recovery_key: bytes | None
    ) -> None:
        self._devices = [target.path for target in targets]
        self._seed = seed
        self._owner = disk_layout.esp_name(seed.settings.marker)
        self._esp = dict(esp)
        self._root = root
        self._recovery_key = recovery_key
        self._array_uuid = str(uuid4()) if len(targets) > 1 else ""
        size = min(target.size for target in targets)
        if self._array_uuid:
            self._esp[os_image.MIRROR] = os_image.environment_block({"mirror": self._array_uuid})
            end = size * 99 // 100 // _CHUNK * _CHUNK  # a replacement may be slightly smaller
        else:
            end = (size - _BACKUP_GPT) // _BLOCK * _BLOCK
        self._root_size = end - ROOT_START

    def write(self) -> None:
        """Overwrite the disks with everything except their partition tables."""
        for device in self._devices:
            erase(device, disks.unfinished_mark(self._owner))
        for device in self._devices:
            with _blank_partition(device, ESP_START, ESP_SIZE) as partition:
                run(*disk_layout.FORMAT_ESP, partition)
                with mounted(partition, "vfat", _MOUNT_POINT, "rw") as folder:
                    _copy(self._esp, folder)
        with ExitStack() as stack:
            halves = [
                stack.enter_context(_blank_partition(disk, ROOT_START, self._root_size)) for disk in self._devices
            ]
            volume = stack.enter_context(_new_array(halves, self._array_uuid)) if self._array_uuid else halves[0]
            if self._recovery_key:
                volume = stack.enter_context(encryption.encrypted(volume, self._recovery_key))
            run(*_FORMAT_ROOT, "-L", disk_layout.ROOT_LABEL, volume)
            folder = stack.enter_context(mounted(volume, "xfs", _MOUNT_POINT, "rw"))
            for name in (disk_layout.TARBALL, disk_layout.RECOVERY_KEY):
                (folder / name).parent.mkdir(0o700, parents=True)
            _copy(self._root, folder)

    def read_back(self, device: str) -> None:
        """Check that one disk has all files. The array is bypassed, because it would read from either disk."""
        run("blockdev", "--flushbufs", device)
        with (
            _extent(device, ESP_START, ESP_SIZE, "--read-only") as partition,
            mounted(partition, "vfat", _MOUNT_POINT) as folder,
        ):
            compare(folder, self._esp)
        header = _ARRAY_HEADER if self._array_uuid else 0
        with (
            _extent(device, ROOT_START + header, self._root_size - header, "--read-only") as partition,
            encryption.unlocked(partition) if self._recovery_key else nullcontext(partition) as volume,
            mounted(volume, "xfs", _MOUNT_POINT) as folder,
        ):
            archives = (disk_layout.TARBALL, disk_layout.PAYLOAD)
            compare(folder, {name: content for name, content in self._root.items() if name not in archives})
            # The tarball may not fit into memory, so its copy came from the drive, and needs its own verification.
            try:
                payload = self._seed.payload and folder / disk_layout.PAYLOAD
                self._seed.verify_tarball(folder / disk_layout.TARBALL, payload)
            except AgentError as error:
                raise OSError("node.tar differs from the original") from error

    def commit(self, device: str) -> Esp:
        """Make one disk bootable, and return its ESP."""
        uuids = (uuid4(), uuid4())
        root_type = disk_layout.MIRROR_TYPE if self._array_uuid else disk_layout.ROOT_TYPES[self._seed.settings.arch]
        script = disk_layout.partition_table(self._owner, root_type, self._root_size, _sector_size(device), uuids)
        options = ("--no-reread", "--no-tell-kernel", "--wipe=never", "--wipe-partitions=never")
        run("sfdisk", *options, device, stdin=script)
        _overwrite(device, 0, bytes(_BOOT_CODE))
        return Esp(device, 1, str(uuids[0]))


def erase(device: str, mbr: bytes = bytes(disks.MBR_BYTES)) -> None:
    """Make a disk count as empty. Nothing holds the disk, because the initrd activates neither md nor LVM."""
    _overwrite(device, 0, mbr)
    _overwrite(device, len(mbr), bytes(EMPTY_BYTES))
    _overwrite(device, -EMPTY_BYTES, bytes(EMPTY_BYTES))
    run("wipefs", "--all", "--force", device)
    with suppress(OSError):  # the disk had no partitions
        run("partx", "--delete", device)


def zero_out(device: str) -> None:
    """Overwrite the rest of a disk after erase(). Unlike a discard, this guarantees that the blocks read as zeros."""
    run("blkdiscard", "--force", "--zeroout", f"--offset={EMPTY_BYTES}", "--step=1G", device)
    run("sync", device)  # the zeros must leave the disk's cache before the mark is removed


def compare(folder: Path, files: Mapping[str, bytes | Path]) -> None:
    """Raise OSError unless a folder has these files."""
    for name, content in files.items():
        with _open(content) as original, (folder / name).open("rb") as copy:
            while (chunk := original.read(_CHUNK)) == copy.read(_CHUNK):
                if not chunk:
                    break
            else:
                raise OSError(f"{name} differs from the original")


def _copy(files: Files, folder: Path) -> None:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        with _open(content) as original, (folder / name).open("wb") as copy:
            shutil.copyfileobj(original, copy, _CHUNK)
    run("sync", "--file-system", folder)  # umount reports no errors


def _open(content: bytes | Path) -> BinaryIO:
    return io.BytesIO(content) if isinstance(content, bytes) else content.open("rb")


@contextmanager
def _extent(device: str, offset: int, size: int, *options: str) -> Iterator[str]:
    """Yield a new device for a part of a disk, without the disk's page cache. Offset and size are in bytes."""
    geometry = (f"--offset={offset}", f"--sizelimit={size}", f"--sector-size={_sector_size(device)}")
    loop = run("losetup", "--find", "--show", "--direct-io=on", *geometry, *options, device).strip()
    try:
        yield loop
    finally:
        run("losetup", "--detach", loop)


@contextmanager
def _blank_partition(device: str, offset: int, size: int) -> Iterator[str]:
    with _extent(device, offset, size) as partition:
        run("wipefs", "--all", "--force", partition)  # blkid would prefer an old signature of md or LVM to ours
        yield partition


@contextmanager
def _new_array(halves: Sequence[str], uuid: str) -> Iterator[str]:
    """Yield a new RAID 1. It needs no first resync: the halves differ only in blocks that were never written."""
    options = ["--level=1", "--raid-devices=2", "--metadata=1.2", "--bitmap=internal", "--assume-clean"]
    options += ["--homehost=any", f"--uuid={uuid}", f"--data-offset={_ARRAY_HEADER >> 10}K"]
    run("mdadm", "--create", ARRAY, "--run", *options, *halves)
    try:
        run("udevadm", "wait", "--timeout=120", ARRAY)
        erase(ARRAY)  # old signatures may differ between the halves
        yield ARRAY
    finally:
        run("mdadm", "--stop", ARRAY)


def _sector_size(device: str) -> int:
    return int(run("blockdev", "--getss", device))


def _overwrite(device: str, offset: int, content: bytes) -> None:
    """Write to a disk. A negative offset counts from the disk's end."""
    with Path(device).open("r+b") as file:
        file.seek(offset, os.SEEK_END if offset < 0 else os.SEEK_SET)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
