"""Build a machine's disk image: what the installer would write, with a root partition that grows at the first start.

Debian's own programs write the partitions into a file. They need no root, and always write the same bytes.
"""

import os
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO
from uuid import UUID, uuid5

from nodebake.builder.formats import squashfs, targz
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import File
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.util.progress import Advance
from nodebake.protocol import os_image
from nodebake.protocol.artifacts import disk_layout
from nodebake.protocol.artifacts.disk_layout import ESP_START, ROOT_START

TOOLS = ("e2fsprogs", "fdisk", "libarchive13t64", "mtools", squashfs.PACKAGE)  # mke2fs reads tar with libarchive
_MIB = 1 << 20
_SECTOR = 512  # bytes
_ROOT_SPARE = 256 * _MIB  # for the journal, and for the first start until the file system has grown
_NAMESPACE = UUID("5d3f4c0e-8a1b-4c53-9d0a-6e6f64656261")


@dataclass(frozen=True, slots=True)
class Installation:
    """The contents of one machine's disk.

    Attributes:
        marker: From os_image.machine_marker(). All UUIDs are derived from it.
        slot: The file for each name in os_image.SLOT_FILES.
        documents: The seed's documents, by name.
        tarball: The node tarball.
        kernel_args: The operator's kernel arguments, separated by spaces.
    """

    arch: Arch
    marker: str
    slot: Mapping[str, Path]
    documents: Mapping[str, bytes]
    tarball: Path
    kernel_args: str = ""

    def uuid(self, purpose: str) -> UUID:
        return uuid5(_NAMESPACE, f"{self.marker}/{purpose}")


def size(tarball: Path) -> int:
    """Return the bytes of the uncompressed disk for a node tarball. The last MiB has the backup GPT."""
    return ROOT_START + _root_size(tarball) + _MIB


def write(installation: Installation, out: IO[bytes], tools: Tools, advance: Advance = lambda _: None) -> None:
    """Write the disk image, compressed with gzip.

    Args:
        tools: Has the packages in TOOLS.
        advance: Called with the number of bytes of the uncompressed disk that were written.

    Raises:
        BakeError: A program fails.
    """
    disk_size = size(installation.tarball)
    with _unnamed_file(installation.tarball.parent) as raw:
        os.truncate(raw, disk_size)
        _write_table(installation, raw, tools)
        _write_root(installation, raw, tools)
        _write_esp(installation, raw, tools)
        with raw.open("rb") as source:
            targz.compress_range(source, disk_size, out, advance, targz.compress_or_store)  # layers are compressed


def _root_size(tarball: Path) -> int:
    return tarball.stat().st_size * 11 // 10 // _MIB * _MIB + _ROOT_SPARE  # a tenth for the tables of ext4


def _write_table(installation: Installation, raw: Path, tools: Tools) -> None:
    owner = disk_layout.esp_name(installation.marker)
    uuids = (installation.uuid(owner), installation.uuid(disk_layout.ROOT_NAME))
    root_type = disk_layout.ROOT_TYPES[installation.arch]
    script = f"label-id: {installation.uuid('disk')}\n"
    script += disk_layout.partition_table(owner, root_type, _root_size(installation.tarball), _SECTOR, uuids)
    tools.run("usr/sbin/sfdisk", "--quiet", "--no-reread", "--no-tell-kernel", raw, stdin=script)


def _write_esp(installation: Installation, raw: Path, tools: Tools) -> None:
    partition = ("-i", f"{raw}@@{ESP_START}")
    geometry = ("-T", str(disk_layout.ESP_SIZE // _SECTOR), "-h", "64", "-s", "32", "-H", str(ESP_START // _SECTOR))
    tools.run("usr/bin/mformat", *partition, *geometry, "-F", "-N", installation.uuid("vfat").hex[:8], "::")
    with tempfile.TemporaryDirectory() as folder:
        unpacked = Path(folder, "image")
        template = os_image.ESP_TEMPLATE.lstrip("/")
        tools.run("usr/bin/unsquashfs", "-d", unpacked, installation.slot[os_image.IMAGE], template)
        files = disk_layout.esp_files(
            installation.marker, unpacked / template, installation.slot, installation.kernel_args
        )
        tools.run("usr/bin/mmd", *partition, *(f"::{name}" for name in _folders(files)))
        for name, content in files.items():
            source = content if isinstance(content, Path) else Path(folder, "content")
            if isinstance(content, bytes):
                source.write_bytes(content)
            tools.run("usr/bin/mcopy", *partition, source, f"::{name}")


def _write_root(installation: Installation, raw: Path, tools: Tools) -> None:
    uuid = installation.uuid("ext4")
    # By default, mke2fs chooses blocks, inodes and journal for a file system that stays as small as this one.
    options = ["-q", "-F", "-t", "ext4", "-T", "default", "-J", "size=96", "-L", disk_layout.ROOT_NAME, "-U", str(uuid)]
    # The default of lazy_itable_init depends on the build host's kernel.
    options += ["-E", f"offset={ROOT_START},hash_seed={uuid},nodiscard,lazy_itable_init=1,lazy_journal_init=1"]
    kibibytes = _root_size(installation.tarball) >> 10
    configuration = str(tools.folder / "etc/mke2fs.conf")
    with _unnamed_file(installation.tarball.parent) as archive:
        _write_archive(disk_layout.root_files(installation.documents, installation.tarball), archive, tools.mtime)
        tools.run("usr/sbin/mke2fs", *options, "-d", archive, raw, f"{kibibytes}k", MKE2FS_CONFIG=configuration)


def _write_archive(files: disk_layout.Files, target: Path, mtime: int) -> None:
    """Write a tar archive. Its files belong to root, whereas those in a folder would belong to the building user."""
    members = [
        File(f"/{name}", data=content) if isinstance(content, bytes) else File(f"/{name}", source=content, mode=0o400)
        for name, content in files.items()
    ]
    with target.open("wb") as out:
        for folder in _folders(files):
            mode = 0o700 if folder == PurePosixPath(disk_layout.TARBALL).parent else 0o755
            out.write(targz.header(f"{folder}/", tarfile.DIRTYPE, mode, mtime=mtime))
        out.writelines(targz.chunks(members, mtime=mtime))


def _folders(files: disk_layout.Files) -> list[PurePosixPath]:
    """Return the folders of these files, each after its parent."""
    return sorted({folder for name in files for folder in PurePosixPath(name).parents[:-1]})


@contextmanager
def _unnamed_file(folder: Path) -> Iterator[Path]:
    """Yield the path of a temporary file for secrets. Even a killed build does not leave the file behind."""
    with tempfile.TemporaryFile(dir=folder) as file:
        yield Path("/proc/self").resolve() / "fd" / str(file.fileno())
