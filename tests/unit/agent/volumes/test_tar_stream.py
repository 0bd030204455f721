"""Packing with the real GNU tar, and unpacking of hostile archives."""

import io
import os
import stat
import struct
import subprocess
import tarfile
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from nodebake.agent.volumes import tar_stream
from nodebake.protocol.errors import AgentError

END = b"end-of-transfer"


@pytest.fixture(autouse=True)
def without_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tar_stream, "run_checked", lambda *command: "")  # it would wait for all writes of this host


def entry(name: str, kind: bytes = tarfile.REGTYPE, **fields: Any) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    for key, value in {"type": kind, "mode": 0o755, "uid": os.getuid(), "gid": os.getgid(), **fields}.items():
        setattr(member, key, value)
    return member


def link(name: str, target: object) -> tarfile.TarInfo:
    return entry(name, tarfile.SYMTYPE, linkname=str(target))


def archive(*members: tarfile.TarInfo) -> bytes:
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as tar:
        for member in members:
            tar.addfile(member, io.BytesIO(b"x" * member.size))
    return output.getvalue()


def unpack(data: bytes, destination: Path) -> list[str]:
    return tar_stream.unpack(io.BytesIO(data + END), END, destination)


def pack(directory: Path) -> bytes:
    return subprocess.run(tar_stream.pack_command(directory), capture_output=True).stdout


def listing(directory: Path) -> list[str]:
    """Return names, types, modes, owners, link counts, targets and times."""
    command = [
        "find",
        str(directory),
        "-type",
        "l",
        "-printf",
        "%P %U %l\n",
        "-o",
        "-printf",
        "%P %y %m %U:%G %n %Ts\n",
    ]
    return sorted(subprocess.run(command, capture_output=True, check=True).stdout.decode("latin-1").splitlines())


@pytest.mark.needs("root")
def test_a_directory_returns_as_it_was(tmp_path: Path) -> None:
    source = tmp_path / "source"
    deep = source / ("long" * 40) / "lost+found"
    deep.mkdir(parents=True)
    content = os.urandom(tar_stream.CHUNK_BYTES + 7)
    (deep / os.fsdecode(b"\xff.db")).write_bytes(content)
    (source / ".hard").hardlink_to(next(deep.iterdir()))
    (deep / "up").symlink_to("../../.hard")
    (source / "python").symlink_to("/bin/sh")  # as in a virtual environment
    (source / "sibling").symlink_to("../other-volume")
    for path in (source, *source.rglob("*")):
        os.chown(path, 70, 3_000_000, follow_symlinks=False)
    deep.chmod(0o2770)
    for path in (source, *source.rglob("*")):
        os.utime(path, (1_000_000_000, 1_000_000_000), follow_symlinks=False)

    assert unpack(pack(source), tmp_path / "copy") == []

    assert listing(tmp_path / "copy") == listing(source)
    assert (tmp_path / "copy/.hard").read_bytes() == content


def test_attributes_and_acls_return(tmp_path: Path) -> None:
    acl = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 5, 70, 4, 5, -1, 16, 5, -1, 32, 0, -1)  # user 70 may read
    source = tmp_path / "source"
    source.mkdir()
    (source / "object").touch()
    attributes = {
        "object": {"user.a=b%20": b"\xff\x00\n\xc3\xa4"},
        ".": {"user.bucket": b"", "system.posix_acl_access": acl, "system.posix_acl_default": acl},
    }
    try:
        for name, values in attributes.items():
            for key, value in values.items():
                os.setxattr(source / name, key, value)
    except OSError as error:
        pytest.skip(f"{error.strerror}: set TMPDIR to a file system with extended attributes and ACLs")

    assert unpack(pack(source), tmp_path / "copy") == []

    for name, values in attributes.items():
        path = tmp_path / "copy" / name
        restored = {key: os.getxattr(path, key) for key in os.listxattr(path) if not key.startswith("security.")}
        assert restored == values


@pytest.mark.needs("root")
def test_an_archive_sets_no_privileged_attribute(tmp_path: Path) -> None:
    headers = {"SCHILY.xattr.trusted.nodebake.bound": "1", "SCHILY.xattr.security.other": "1"}
    unpack(archive(entry("program", pax_headers=headers)), tmp_path / "new")
    assert not {"trusted.nodebake.bound", "security.other"}.intersection(os.listxattr(tmp_path / "new/program"))


@pytest.mark.needs("root")
def test_an_archive_of_pg_basebackup_gets_a_top_that_postgresql_accepts(tmp_path: Path) -> None:
    unpack(archive(entry("backup_label", uid=999, gid=998)), tmp_path / "new")
    status = (tmp_path / "new").stat()
    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (999, 998, 0o750)


def test_a_pod_that_swaps_entries_for_links_gets_no_file_of_the_node(tmp_path: Path) -> None:
    secret = tmp_path / "node"
    volume = tmp_path / "volume"
    for directory, text in ((secret, "the node's key"), (volume / "directory", "harmless")):
        directory.mkdir(parents=True)
        (directory / "key").write_text(text)
    (volume / "link").symlink_to(secret)
    stop = threading.Event()

    def swap() -> None:
        while not stop.is_set():
            for name in ("directory", "link"):
                (volume / name).rename(volume / "bait").rename(volume / name)

    swapper = threading.Thread(target=swap)
    swapper.start()
    try:
        archives = b"".join(pack(volume) for _ in range(50))
    finally:
        stop.set()
        swapper.join()
    assert b"harmless" in archives
    assert b"the node's key" not in archives


def test_dangerous_entries_are_left_out(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("secret")
    dangerous = [
        entry("../outside"),
        entry("disk", tarfile.BLKTYPE, devmajor=8),
        entry("pipe", tarfile.FIFOTYPE),
        entry("hard", tarfile.LNKTYPE, linkname="../key"),
        entry("absolute-hard", tarfile.LNKTYPE, linkname=str(tmp_path / "key")),
        entry("hard-through-link", tarfile.LNKTYPE, linkname="up/key"),
    ]
    left_out = unpack(archive(link("up", ".."), *dangerous, entry("/program", mode=0o6755)), tmp_path / "new")

    assert left_out == [member.name for member in dangerous]
    assert sorted(os.listdir(tmp_path / "new")) == ["program", "up"]  # noqa: PTH208
    assert stat.S_IMODE((tmp_path / "new/program").stat().st_mode) == 0o755
    assert not (tmp_path / "outside").exists()


@pytest.mark.parametrize("second", [entry("way/key", size=1), entry("way", size=1), link("way/other", "x")])
def test_nothing_is_written_through_a_link(tmp_path: Path, second: tarfile.TarInfo) -> None:
    node = tmp_path / "node"
    node.mkdir()
    (node / "key").write_text("secret")
    with suppress(FileExistsError):
        unpack(archive(link("way", node if "/" in second.name else node / "key"), second), tmp_path / "new")
    assert {path.name: path.read_text() for path in node.iterdir()} == {"key": "secret"}


GOOD = archive(entry("a", size=600), entry("b", size=1))


@pytest.mark.parametrize(
    "stream",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(GOOD[:800], id="cut in a file"),
        pytest.param(GOOD[:1536], id="cut between files"),
        pytest.param(GOOD, id="not confirmed"),
        pytest.param(GOOD[:1536] + b"damaged!" + GOOD[1544:] + END, id="damaged header"),
        pytest.param(archive(entry("n" * 100_000)) + END, id="huge header"),
    ],
)
def test_an_incomplete_archive_is_refused(tmp_path: Path, stream: bytes) -> None:
    with pytest.raises(AgentError, match="incomplete or damaged"):
        tar_stream.unpack(io.BytesIO(stream), END, tmp_path / "new")


def test_only_data_needs_room_and_holes_stay_holes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sparse = tmp_path / "source/sparse"
    sparse.parent.mkdir()
    with sparse.open("wb") as file:
        os.pwrite(file.fileno(), b"data", 3 * tar_stream.CHUNK_BYTES)
        file.truncate(6 * tar_stream.CHUNK_BYTES + 1)
    monkeypatch.setattr(tar_stream, "usable_bytes", lambda _: 2 * tar_stream.CHUNK_BYTES)
    unpack(pack(sparse.parent), tmp_path / "copy")
    assert (tmp_path / "copy/sparse").read_bytes() == sparse.read_bytes()
    assert (tmp_path / "copy/sparse").stat().st_blocks * 512 < 2 * tar_stream.CHUNK_BYTES

    monkeypatch.setattr(tar_stream, "usable_bytes", lambda _: 1000)
    with pytest.raises(AgentError, match="not enough free space"):
        unpack(pack(sparse.parent), tmp_path / "other")
