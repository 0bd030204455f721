"""Build the disk image of a machine: a base image with the machine's seed ISO as an additional partition.

The kernel can mount this partition like the ISO. cloud-init and first boot find both by the same volume label, so the
partition is a plain copy of the ISO. The root partition comes last, so that the machine can enlarge it to the end of
the disk.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from uuid import UUID, uuid5

from recipes.formats import gpt
from recipes.formats.gpt import ALIGN, FIRST, LAST, SECTOR, Partition, Table
from recipes.formats.targz import GzipStream
from recipes.model.cluster import Arch
from recipes.util.atomic import atomic_write
from recipes.util.errors import BakeError
from recipes.util.progress import Advance

_NAMESPACE = UUID("5d3f4c0e-8a1b-4c53-9d0a-6e6f64656261")
SEED = "seed"  # name of the partition; programs find it by its volume label instead


@dataclass(frozen=True, slots=True)
class Layout:
    """The layout of a machine's disk.

    Attributes:
        table: The partition table.
        sectors: Size of the disk, in sectors of 512 bytes.
        sources: Partition number -> file with its contents, offset in the file and length, both in bytes.
    """

    table: Table
    sectors: int
    sources: dict[int, tuple[Path, int, int]]

    @property
    def size(self) -> int:
        """Return the size of the uncompressed disk, in bytes."""
        return self.sectors * SECTOR


def layout(base: Path, seed: Path, arch: Arch, owner: str, *, renew: bool) -> Layout:
    """Return the layout of a disk that consists of a base image and a seed.

    All partitions of the base image keep their numbers. All except the root partition keep their places.

    Args:
        base: Raw disk image.
        owner: "<cluster ID>/<node>". New GUIDs are derived from it.
        renew: Give the disk and all partitions new GUIDs. Otherwise only the seed's partition gets one, because the
            boot loader of the base image may search for the old GUIDs.

    Raises:
        BakeError: If the base image has no valid GPT, no free partition number, or no clear root partition.
    """
    before = gpt.read(base)
    root = _root(before, base, arch)
    number = next((free for free in range(1, gpt.ENTRIES + 1) if free not in before.partitions), None)
    if number is None:
        raise BakeError(
            f"cannot add the seed to this image: it already has {gpt.ENTRIES} partitions",
            where=base,
            remedy="use an image with fewer partitions",
        )
    kept_partitions = {n: part for n, part in before.partitions.items() if n != root}
    start = _aligned(max((part.end for part in kept_partitions.values()), default=FIRST))
    size = seed.stat().st_size
    length = max(_aligned(-(-size // SECTOR)), 2 * ALIGN)  # first boot erases the first MiB separately
    parts = {
        **kept_partitions,
        number: Partition(gpt.LINUX, _guid(owner, SEED), start, length, name=SEED),
        root: replace(before.partitions[root], start=_aligned(start + length)),
    }
    guid = before.guid
    if renew:
        guid = _guid(owner, "disk")
        parts = {n: replace(part, guid=_guid(owner, str(n))) for n, part in parts.items()}
    sources = {n: (base, part.start * SECTOR, part.length * SECTOR) for n, part in before.partitions.items()}
    sources[number] = (seed, 0, size)
    return Layout(Table(guid, parts, before.mbr), _aligned(parts[root].end + LAST), sources)


def write(disk: Layout, target: Path, advance: Advance = lambda _: None) -> None:
    """Write the disk image, compressed with gzip. Its mode is 0600, because the seed in it is secret.

    No partition is read into memory as a whole. Empty areas of the disk add almost nothing to the file's size.

    Args:
        advance: Called with the number of bytes of the uncompressed disk that were added.

    Raises:
        BakeError: If a source file became shorter in the meantime.
    """
    with atomic_write(target) as out, GzipStream(out, advance) as stream:
        stream.put(disk.table.head(disk.sectors))
        at = FIRST
        for number, part in _in_order(disk.table):
            _zeros(stream, (part.start - at) * SECTOR)
            path, begin, length = disk.sources[number]
            _copy(stream, path, begin, length)
            _zeros(stream, part.length * SECTOR - length)
            at = part.end
        _zeros(stream, (disk.sectors - LAST - at) * SECTOR)
        stream.put(disk.table.tail(disk.sectors))
        stream.close()


def _root(table: Table, base: Path, arch: Arch) -> int:
    """Return the number of the root partition.

    This is the partition with the root type of the architecture. If there is none, it is the only partition with the
    general Linux type.

    Raises:
        BakeError: If this rule does not give exactly one partition.
    """
    for kind in (gpt.ROOT[arch], gpt.LINUX):
        candidates = [number for number, part in table.partitions.items() if part.kind == kind]
        if len(candidates) == 1:
            return candidates[0]
        if candidates:
            break
    raise BakeError(
        f"cannot find the root partition for {arch} in this image",
        where=base,
        remedy=f"set the type of the root partition to {gpt.ROOT[arch]} (sfdisk --part-type), "
        "or use an image with only one Linux partition",
    )


def _in_order(table: Table) -> Iterator[tuple[int, Partition]]:
    yield from sorted(table.partitions.items(), key=lambda item: item[1].start)


def _copy(stream: GzipStream, path: Path, begin: int, length: int) -> None:
    with path.open("rb", buffering=0) as source:
        source.seek(begin)
        if stream.copy(source, length):
            raise BakeError(
                "cannot copy this file: it became shorter in the meantime", where=path, remedy="run doit again"
            )


def _zeros(stream: GzipStream, length: int) -> None:
    while length > 0:
        stream.put(bytes(min(length, 1 << 20)))
        length -= 1 << 20


def _aligned(sector: int) -> int:
    return -(-sector // ALIGN) * ALIGN


def _guid(owner: str, name: str) -> UUID:
    return uuid5(_NAMESPACE, f"{owner}/{name}")
