"""Copy bytes from one open file to another."""

import os
from io import FileIO
from typing import IO

from nodebake.builder.util.errors import BakeError
from nodebake.protocol import linux

CHUNK = 1 << 20  # bytes read at once
BLOCK = 4096  # bytes; the unit in which XFS and Btrfs share data by default


def copy_range(source: IO[bytes] | FileIO, out: IO[bytes], length: int) -> None:
    """Copy `length` bytes from the current position of `source` to that of `out`, and move both positions.

    The kernel copies the bytes, or shares them if the file system supports reflinks. If the kernel cannot, this process
    copies them.

    Raises:
        BakeError: `source` ends early.
    """
    out.flush()
    source_offset = source.tell()
    out_offset = out.tell()
    copied = 0
    while copied < length:
        # The kernel shares nothing of a range that begins inside a block, so the rest of that block is copied first.
        to_boundary = -(out_offset + copied) % BLOCK
        try:
            count = linux.copy_file_range(
                source.fileno(),
                out.fileno(),
                min(length - copied, to_boundary or 1 << 30),
                source_offset + copied,
                out_offset + copied,
            )
        except OSError:
            break
        if not count:
            break
        copied += count
    while copied < length and (data := os.pread(source.fileno(), min(CHUNK, length - copied), source_offset + copied)):
        copied += os.pwrite(out.fileno(), data, out_offset + copied)
    if copied < length:
        raise BakeError(
            "cannot copy this file: it shrank while being copied", where=source.name, remedy="run doit again"
        )
    source.seek(source_offset + copied)
    out.seek(out_offset + copied)
