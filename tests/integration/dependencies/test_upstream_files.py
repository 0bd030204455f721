"""Download upstream's charts and manifests from a local server."""

import io
import tarfile
from hashlib import sha256
from pathlib import Path

import pytest

from tests.support.servers import body, serving
from tests.support.upstream_files import Source, download_missing, repack

DIGEST = sha256(b"chart").hexdigest()


def source_archive(mtime: int) -> bytes:
    result = io.BytesIO()
    with tarfile.open(fileobj=result, mode="w:gz") as archive:
        for name in ("app-1/README.md", "app-1/manifests/setup/a.yaml"):
            member = tarfile.TarInfo(name)
            member.mtime = mtime
            archive.addfile(member)
    return result.getvalue()


def test_only_intact_files_are_kept_and_a_second_run_gets_the_rest(tmp_path: Path) -> None:
    with serving() as server:
        files = {name: Source(f"{server.url}/{name}", DIGEST) for name in ("missing", "forged", "intact")}
        server.answers = {"/forged": [body(b"other")], "/intact": [body(b"chart")]}
        assert download_missing(files, tmp_path) == 1
        assert [path.name for path in tmp_path.iterdir()] == ["intact"]
        server.answers = {"/forged": [body(b"chart")], "/missing": [body(b"chart")]}
        assert download_missing(files, tmp_path) == 0
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"chart"] * 3


def test_a_file_without_a_digest_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with serving() as server:
        server.answers["/"] = [body(b"chart")]
        assert download_missing({"charts/a.tgz": Source(server.url, None)}, tmp_path) == 0
    assert f"is not pinned. Record {DIGEST}" in capsys.readouterr().err


def test_a_directory_of_a_source_archive_is_pinned_by_its_content(tmp_path: Path) -> None:
    digest = sha256(repack(source_archive(mtime=1), "manifests")).hexdigest()
    with serving() as server:
        server.answers["/"] = [body(source_archive(mtime=2))]
        assert download_missing({"a.tar.gz": Source(server.url, digest, "manifests")}, tmp_path) == 0
    with tarfile.open(tmp_path / "a.tar.gz", "r:gz") as archive:
        assert archive.getnames() == ["manifests/setup/a.yaml"]
