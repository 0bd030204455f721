"""cpio archives, read by libarchive."""

import subprocess
from pathlib import Path

import pytest

from nodebake.builder.formats import cpio
from nodebake.builder.model.files import File


@pytest.mark.needs("bsdtar")
def test_libarchive_reads_names_and_contents_of_every_alignment(tmp_path: Path) -> None:
    files = [File("/a/b/" + "n" * (size + 1), data=b"x" * size, mode=0o750) for size in range(5)]
    archive = cpio.pack([*files, File("/link", link="a/b")], ["/empty"])
    subprocess.run(["bsdtar", "-xpf", "-"], input=archive, cwd=tmp_path, check=True)
    unpacked = sorted((tmp_path / "link").iterdir())
    assert [(path.read_bytes(), path.stat().st_mode) for path in unpacked] == [(file.data, 0o100750) for file in files]
    assert (tmp_path / "empty").is_dir()
