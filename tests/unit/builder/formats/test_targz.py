"""Tarballs as other programs see them, always the same bytes, whole or not there."""

import gzip
import hashlib
import io
import os
import subprocess
import tarfile
import time
from pathlib import Path

import pytest

from nodebake.builder.formats import targz
from nodebake.builder.model.files import File
from nodebake.builder.util import filecopy
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import linux

LONG = "/opt/ours/" + "deep/" * 30 + "file"
MTIME = 1_700_000_000


def files(tmp_path: Path) -> list[File]:
    big = tmp_path / "big"
    big.write_bytes(bytes(range(256)) * 40_000)  # 10 MB: more than two blocks
    return [
        File("/opt/ours/big", source=big, mode=0o755, sha256=hashlib.sha256(big.read_bytes()).hexdigest()),
        File("/etc/secret", data=b"secret", mode=0o600, owner="etcd"),
        File("/opt/ours/link", link="big"),
        File(LONG, data=b"x"),
    ]


def pack(tmp_path: Path) -> bytes:
    return targz.pack(files(tmp_path), mtime=MTIME)[0]


def plain(files: list[File], *, with_folders: bool = False) -> bytes:
    return b"".join(targz.chunks(files, mtime=MTIME, with_folders=with_folders))


def members(data: bytes) -> dict[str, tarfile.TarInfo]:
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        return {member.name: member for member in tar}


def test_tar_bsdtar_and_python_read_the_whole_tarball(tmp_path: Path) -> None:
    path = tmp_path / "p.tar.gz"
    expected = {"etc/secret", "opt/ours/big", "opt/ours/link", LONG[1:]}
    targz.write(files(tmp_path), path, mtime=MTIME)
    assert path.stat().st_mode & 0o777 == 0o600
    subprocess.run(["gzip", "-t", path], check=True)
    for command in (["tar", "-tzf"], ["bsdtar", "-tf"]):
        listing = subprocess.run([*command, path], capture_output=True, text=True, check=True)
        assert (listing.stderr, {*listing.stdout.splitlines()}) == ("", expected)
    assert {*members(path.read_bytes())} == expected


def test_plain_and_compressed_archives_have_the_same_content(tmp_path: Path) -> None:
    packed, size = targz.pack(files(tmp_path), mtime=MTIME)
    archive = plain(files(tmp_path))
    assert gzip.decompress(packed) == archive and len(archive) == size


def test_owners_modes_times_and_links_are_fixed(tmp_path: Path) -> None:
    packed = members(pack(tmp_path))
    secret = packed["etc/secret"]
    assert (secret.mode, secret.uid, secret.gid, secret.uname) == (0o600, 801, 801, "etcd")
    assert packed["opt/ours/link"].linkname == "big"
    assert {member.mtime for member in packed.values()} == {MTIME}


def test_folders_are_packed_only_on_request(tmp_path: Path) -> None:
    """Folders in an archive would change the modes of the machine's own folders."""
    archive = plain(files(tmp_path), with_folders=True)
    folders = {name: (folder.mode, folder.uid) for name, folder in members(archive).items() if folder.isdir()}
    assert {"etc", "opt", "opt/ours", "opt/ours/deep"} <= {*folders} and {*folders.values()} == {(0o755, 0)}
    assert not [member for member in members(pack(tmp_path)).values() if member.isdir()]


def test_files_are_sorted_and_complete(tmp_path: Path) -> None:
    archive = plain(files(tmp_path))
    assert list(members(archive)) == sorted(members(archive))
    big = members(archive)["opt/ours/big"]
    assert archive[big.offset_data :][: big.size] == (tmp_path / "big").read_bytes()


def test_a_source_that_becomes_shorter_is_an_error(tmp_path: Path) -> None:
    source = tmp_path / "x"
    source.write_bytes(b"long")
    chunks = targz.chunks([File("/x", source=source)], mtime=0)
    next(chunks)
    os.truncate(source, 3)
    with pytest.raises(BakeError, match="its content changed"):
        list(chunks)


def test_the_same_files_give_the_same_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = pack(tmp_path)
    monkeypatch.setenv("TZ", "Asia/Kathmandu")
    time.tzset()
    try:
        again, _ = targz.pack(reversed(files(tmp_path)), mtime=MTIME)
    finally:
        monkeypatch.undo()
        time.tzset()
    assert again == first


@pytest.mark.parametrize("cores", [1, 4])
def test_threads_do_not_change_the_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cores: int) -> None:
    monkeypatch.setattr(targz, "CORES", cores)
    out = io.BytesIO()
    archive = plain(files(tmp_path))
    targz.compress_range(io.BytesIO(archive + b"more"), len(archive), out)
    assert out.getvalue() == pack(tmp_path)


def test_compression_gives_the_same_bytes_on_all_build_hosts() -> None:
    """The bytes depend neither on the processor nor on libraries. Other bytes would be another artifact format."""
    noise = [hashlib.sha256(str(i).encode()).digest() for i in range(5_000)]
    data = b"".join(noise[i * i % 5_000] + b"text " * (i % 7) + str(i).encode() for i in range(90_000))[: targz.BLOCK]
    packed = targz.compress(data)
    assert len(data) == targz.BLOCK and gzip.decompress(packed) == data
    assert hashlib.sha256(packed).hexdigest() == "85e8886022ca5778bf9ddb5b3e454453774d5be5ca469c0d0c8df476623d4f15"


def test_only_blocks_that_look_compressed_are_stored() -> None:
    noise = hashlib.shake_128(b"noise").digest(targz.BLOCK)
    small_gap = noise[:2_000] + bytes(9_000) + noise[11_000:]
    large_gap = noise[:2_000] + bytes(90_000) + noise[92_000:]
    for block, is_stored in ((small_gap, True), (large_gap, False), (bytes(targz.BLOCK), False)):
        packed = targz.compress_or_store(block)
        assert gzip.decompress(packed) == block
        assert (len(packed) > len(block)) == is_stored


def test_a_changed_source_is_an_error_and_leaves_no_file(tmp_path: Path) -> None:
    target = tmp_path / "out" / "p.tar.gz"
    changed = [*files(tmp_path)[1:], File("/opt/ours/big", source=tmp_path / "big", sha256="0" * 64)]
    with pytest.raises(BakeError, match="its content changed"):
        targz.write(changed, target, mtime=0)
    assert list(target.parent.iterdir()) == []


def test_an_error_keeps_the_old_tarball(tmp_path: Path) -> None:
    target = tmp_path / "p.tar.gz"
    target.write_bytes(b"old")
    with pytest.raises(BakeError, match="cannot pack /x"):
        targz.write([File("/x", source=tmp_path / "gone")], target, mtime=0)
    assert target.read_bytes() == b"old"


@pytest.mark.parametrize(
    "wrong",
    [
        [File("relative", data=b"")],
        [File("/a/../b", data=b"")],
        [File("//a", data=b"")],
        [File("/a/./b", data=b"")],
        [File("/a/", data=b"")],
        [File("/a\nb", data=b"")],
        [File("/a\\b", data=b"")],
        [File("/a")],
        [File("/a", data=b"", link="b")],
        [File("/a", data=b"", owner="nobody")],
        [File("/a", data=b"1"), File("/a", data=b"2")],
        [File("/a", data=b"1"), File("/a/b", data=b"2")],
    ],
    ids=lambda wrong: wrong[-1].path,
)
def test_invalid_files_are_errors(wrong: list[File]) -> None:
    with pytest.raises(BakeError):
        next(targz.chunks(wrong, mtime=0))


@pytest.mark.parametrize("how", ["kernel", "process"])
def test_copy_range_uses_the_current_positions(tmp_path: Path, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(*_: object) -> int:
        raise OSError("the file system cannot")

    if how == "process":
        monkeypatch.setattr(linux, "copy_file_range", refused)
    data = os.urandom(3 * filecopy.CHUNK + 5)
    (tmp_path / "source").write_bytes(data)
    with (tmp_path / "source").open("rb") as source, (tmp_path / "out").open("w+b") as out:
        out.write(b"before")
        source.seek(7)
        filecopy.copy_range(source, out, 2 * filecopy.CHUNK)
        out.write(b"after")
        assert source.read(3) == data[7 + 2 * filecopy.CHUNK :][:3]
        with pytest.raises(BakeError, match="shrank"):
            filecopy.copy_range(source, out, len(data))
    assert (tmp_path / "out").read_bytes().startswith(b"before" + data[7 : 7 + 2 * filecopy.CHUNK] + b"after")
