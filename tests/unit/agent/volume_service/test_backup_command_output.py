"""Check archives while they stream."""

import gzip
import io
import tarfile
from typing import Any

import pytest

from nodebake.agent.volume_service.backup_command_output import Archive, IncompleteArchive


def packed(*sizes: int, style: Any = tarfile.GNU_FORMAT) -> bytes:
    """Return an archive with a directory and files, without padding after its end marker."""
    top = tarfile.TarInfo(".")
    top.type = tarfile.DIRTYPE
    data = top.tobuf(style)
    for size in sizes:
        member = tarfile.TarInfo("long" * 50)
        member.size = size
        data += member.tobuf(style) + bytes(size + -size % 512)
    return data + bytes(1024)


def read(data: bytes) -> bytes:
    return b"".join(Archive(io.BytesIO(data)).chunks())


@pytest.mark.parametrize("style", [tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
@pytest.mark.parametrize("sizes", [(), (0,), (1, 513), (3 << 20, 5), ((1 << 20) - 2048,), (100,) * 1000])
def test_a_whole_archive_passes_unchanged_in_small_chunks(sizes: tuple[int, ...], style: int) -> None:
    for data in (packed(*sizes, style=style), packed(*sizes, style=style) + bytes(9216)):
        archive = Archive(io.BytesIO(data))
        chunks = archive.chunks()
        first = next(chunks)
        assert archive.is_empty == (not sizes)
        assert len(first) <= 2 << 20 and b"".join([first, *chunks]) == data


@pytest.mark.parametrize("style", [tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
def test_an_archive_that_is_cut_anywhere_is_refused(style: int) -> None:
    data = packed(2048, 0, 700, style=style)  # the files have only zeros, which look like an end marker
    for size in (*range(0, len(data), 256), len(data) - 1):
        with pytest.raises(IncompleteArchive):
            read(data[:size])


def huge_header() -> bytes:
    member = tarfile.TarInfo("pax")
    member.type = tarfile.XHDTYPE
    member.size = 1 << 32
    return member.tobuf()


@pytest.mark.parametrize(
    "data",
    [
        b"a message\n" + packed(1),
        packed(1) + b"a message\n",
        packed(1) + packed(1),
        packed(1)[:-1024] + b"x" * 512 + bytes(1024),
        packed(1) + bytes(2 << 20),
        gzip.compress(packed(1), mtime=0),
        huge_header(),
    ],
    ids=["text before", "text after", "two archives", "damaged header", "endless padding", "gzip", "huge header"],
)
def test_anything_else_is_refused(data: bytes) -> None:
    with pytest.raises(IncompleteArchive):
        read(data)
