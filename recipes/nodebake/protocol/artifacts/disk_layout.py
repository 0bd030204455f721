"""The partitions and files of a new machine's disk."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from uuid import UUID

from nodebake.protocol import os_image, paths
from nodebake.protocol.artifacts.media import CLOUD_INIT_DOCUMENTS
from nodebake.protocol.artifacts.payload import VOLUME_ARCHIVE

Files = dict[str, bytes | Path]  # path in a partition -> content, or the file to copy

ESP_START = 1 << 20  # bytes
ESP_SIZE = 2 << 30  # bytes
ROOT_START = ESP_START + ESP_SIZE
ETCD_SHARE = 0.25  # of the root file system is reserved for etcd, unless etcd has its own disk
ETCD_MAX_BYTES = 32 << 30  # the largest database (8 GiB), two copies during a recovery, and the log
ROOT_NAME = "nodebake-root"  # of the partition, and of a disk image's file system
ROOT_LABEL = "nb-root"  # of the installer's XFS, which allows 12 characters. "nodebake" would hide payloads.iso
TARBALL = f"{paths.INSTALLER_SEED.lstrip('/')}/node.tar"  # in the root partition
PAYLOAD = f"{paths.INSTALLER_SEED.lstrip('/')}/{VOLUME_ARCHIVE}"  # only if the seed has this file
RECOVERY_KEY = paths.RECOVERY_KEY.lstrip("/")  # only in an encrypted root partition
ARRAY = "/dev/md/nodebake"  # the RAID 1 of the root partitions of two disks
MIRROR_TYPE = "a19d880f-05fc-4d3b-a006-743f0f84911e"  # "Linux RAID"
# From the Discoverable Partitions Specification. systemd-repart grows the partition with this type.
ROOT_TYPES = {"amd64": "4f68bce3-e8cd-4db1-96e7-fbcaf984b709", "arm64": "b921b045-1df0-41c3-af44-4c6f280d3fae"}
FORMAT_ESP = ("mkfs.vfat", "-F", "32", "-n", "NODEBAKE")  # the device follows
FAST_DERIVATION = ("--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000")  # for cryptsetup: a random key needs no more
EMPTY_BYTES = 2 << 20  # at each end of a disk. They include the start of a partition whose table is lost


def read_ends(device: Path) -> bytes:
    """Return the bytes that are zero on an empty disk. blkid reports unknown or unreadable data like an empty disk."""
    with device.open("rb") as file:
        start = file.read(EMPTY_BYTES)
        file.seek(-len(start), os.SEEK_END)
        return start + file.read()


def esp_name(marker: str) -> str:
    """Return the ESP's name in the partition table. By this name, the installer recognizes a machine's own disk."""
    return f"nodebake-{marker.rpartition('-')[2]}"


def esp_files(marker: str, template: Path, slot: Mapping[str, Path], kernel_args: str) -> Files:
    """Return the files of the ESP.

    Args:
        template: The image's folder os_image.ESP_TEMPLATE.
        slot: The file for each name in os_image.SLOT_FILES.
        kernel_args: The operator's kernel arguments, separated by spaces.
    """
    return {
        **{str(path.relative_to(template)): path for path in sorted(template.rglob("*")) if path.is_file()},
        **{f"os/a/{name}": slot[name] for name in os_image.SLOT_FILES},
        f"os/a/{os_image.ARGUMENTS}": os_image.arguments_file(kernel_args),
        os_image.ENVIRONMENT: os_image.environment_block({"good": "a"}),
        marker: b"",
    }


def root_files(documents: Mapping[str, bytes], tarball: Path) -> Files:
    """Return the files of the root partition, from the seed's documents and its node tarball."""
    return {
        **{f"var/lib/cloud/seed/nocloud/{name}": documents[name] for name in CLOUD_INIT_DOCUMENTS},
        TARBALL: tarball,
    }


def partition_table(owner: str, root_type: str, root_size: int, sector_size: int, uuids: tuple[UUID, UUID]) -> str:
    """Return a script for sfdisk(8). It counts in sectors, because sfdisk rounds sizes that have a unit.

    Args:
        owner: From esp_name().
        root_size: In bytes.
        sector_size: In bytes.
        uuids: Of the ESP and of the root partition.
    """
    partitions = ((owner, "uefi", ESP_START, ESP_SIZE), (ROOT_NAME, root_type, ROOT_START, root_size))
    script = f"label: gpt\nfirst-lba: {ESP_START // sector_size}\n"
    for (name, kind, start, size), uuid in zip(partitions, uuids, strict=True):
        script += f"start={start // sector_size}, size={size // sector_size}, type={kind}, name={name}, uuid={uuid}\n"
    return script
