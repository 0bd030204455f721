"""Large files are written from ranges of other files, hashed meanwhile, and share blocks where they can."""

import hashlib
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.formats.archive import Blob, Contents
from nodebake.builder.util import assembly, hashing
from nodebake.builder.util.assembly import Extent
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.artifacts.manifest import Part

DATA = os.urandom(3_000_001)


@pytest.fixture
def extent(tmp_path: Path) -> Extent:
    (tmp_path / "source").write_bytes(b"before" + DATA + b"after")
    return Extent(tmp_path / "source", 6, len(DATA))


@pytest.fixture
def xfs(tmp_path: Path) -> Iterator[Path]:
    image = tmp_path / "xfs.img"
    image.touch()
    os.truncate(image, 400 << 20)
    subprocess.run(["mkfs.xfs", "-q", "-m", "reflink=1", image], check=True)
    folder = tmp_path / "xfs"
    if subprocess.run(["mount", "-o", "loop,X-mount.mkdir", image, folder]).returncode:
        pytest.skip("cannot mount XFS from a file")
    yield folder
    subprocess.run(["umount", folder], check=True)
    image.unlink()


def replace_with_zeros(path: Path) -> None:
    other = path.with_name("other")
    other.write_bytes(bytes(path.stat().st_size))
    other.replace(path)


def test_each_file_has_its_pieces_and_a_known_digest(tmp_path: Path, extent: Extent) -> None:
    heads = {tmp_path / "first": b"a", tmp_path / "same phase": b"b" * 4097, tmp_path / "other phase": b"cc"}
    with ThreadPoolExecutor() as hashers:
        for path, head in heads.items():
            assembly.write([head, extent, b"end"], path, hashers)
    for path, head in heads.items():
        assert path.read_bytes() == head + DATA + b"end"
        assert hashing.known_sha256(path.stat()) == hashlib.sha256(path.read_bytes()).hexdigest()


@pytest.mark.parametrize("fate", ["changed", "removed", "outdated"])
def test_only_an_intact_and_current_copy_is_a_source(tmp_path: Path, extent: Extent, fate: str) -> None:
    first = tmp_path / "first"
    assembly.write([extent], first)
    if fate == "removed":
        first.unlink()
    else:
        changed = first if fate == "changed" else extent.path
        changed.write_bytes(bytes(len(DATA) + 6))
    assembly.write([extent], tmp_path / "second")
    assert (tmp_path / "second").read_bytes() == extent.path.read_bytes()[6:][: len(DATA)]


def test_a_source_that_changes_before_it_is_hashed_gives_no_wrong_digest(tmp_path: Path, extent: Extent) -> None:
    target = tmp_path / "target"
    has_changed = threading.Event()
    with ThreadPoolExecutor(1) as hashers:
        hashers.submit(has_changed.wait)
        try:
            assembly.write([extent], target, hashers)
            replace_with_zeros(extent.path)
        finally:
            has_changed.set()
    assert hashing.sha256_of(target) == hashlib.sha256(DATA).hexdigest()


def test_a_copy_that_is_replaced_at_the_last_moment_is_no_source(
    tmp_path: Path, extent: Extent, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = tmp_path / "first"
    assembly.write([extent], first)
    copy = assembly.copy

    def replace_and_copy(pieces: list[assembly.Piece], out: IO[bytes]) -> None:
        replace_with_zeros(first)
        copy(pieces, out)

    monkeypatch.setattr(assembly, "copy", replace_and_copy)
    assembly.write([extent, b"end"], tmp_path / "second")
    assert hashing.hash_file(tmp_path / "second") == hashlib.sha256(DATA + b"end").hexdigest()


def test_a_target_that_is_replaced_at_once_is_not_remembered(
    tmp_path: Path, extent: Extent, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = tmp_path / "first"

    @contextmanager
    def write_and_replace(target: Path, *, defer_sync: bool) -> Iterator[IO[bytes]]:
        with atomic_write(target, defer_sync=defer_sync) as out:
            yield out
        replace_with_zeros(first)

    monkeypatch.setattr(assembly, "atomic_write", write_and_replace)
    with ThreadPoolExecutor() as hashers:
        assembly.write([extent], first, hashers)
    assert hashing.sha256_of(first) == hashing.hash_file(first)
    assembly.write([extent], tmp_path / "second")
    assert hashing.hash_file(tmp_path / "second") == hashlib.sha256(DATA).hexdigest()


def test_a_short_source_leaves_the_old_file(tmp_path: Path, extent: Extent) -> None:
    target = tmp_path / "target"
    target.write_bytes(b"old")
    with pytest.raises(BakeError, match="shrank"), ThreadPoolExecutor() as hashers:
        assembly.write([extent._replace(size=2 * len(DATA))], target, hashers)
    assert {path.name for path in tmp_path.iterdir()} == {"source", "target"}
    assert hashing.sha256_of(target) == hashlib.sha256(b"old").hexdigest()


@pytest.mark.needs("root", "mkfs.xfs")
def test_isos_and_tarballs_share_one_payload_on_xfs(tmp_path: Path, xfs: Path) -> None:
    layer = tmp_path / "layer"
    layer.write_bytes(DATA * 10)
    tarball = Contents(b"manifest", [Blob(Part("layer", "", len(DATA) * 10), layer)])
    free = shutil.disk_usage(xfs).free
    assembly.write(list(tarball.pieces()), xfs / "node.tar")
    for sectors in range(1, 5):
        for folder in (xfs, tmp_path):
            seed.write({"user-data": bytes(2048 * sectors)}, tarball, folder / "seed.iso", mtime=1)
        assert (xfs / "seed.iso").read_bytes() == (tmp_path / "seed.iso").read_bytes()
        (xfs / "seed.iso").rename(xfs / f"{sectors}.iso")
    assert free - shutil.disk_usage(xfs).free < 1.5 * len(DATA) * 10
