"""Test that the agent's atomic write leaves either the old or the new file."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host import files


@pytest.fixture(autouse=True)
def _umask() -> Iterator[None]:
    previous = os.umask(0o027)
    yield
    os.umask(previous)


def test_a_file_is_written_with_its_folder(tmp_path: Path) -> None:
    target = tmp_path / "folder/file"
    files.write_atomic(target, b"old")
    files.write_atomic(target, "né")
    assert target.read_bytes() == b"n\xc3\xa9"
    assert list(target.parent.iterdir()) == [target]


@pytest.mark.parametrize(("mode", "expected"), [(None, 0o640), (0o600, 0o600), (0o644, 0o644)])
def test_a_leftover_does_not_pass_on_its_permissions(tmp_path: Path, mode: int | None, expected: int) -> None:
    target = tmp_path / "file"
    files.temporary(target).write_text("a longer leftover")
    files.temporary(target).chmod(0o777)
    files.write_atomic(target, "new", mode=mode)
    assert target.read_text() == "new"
    assert stat.S_IMODE(target.stat().st_mode) == expected


def test_a_failed_write_keeps_the_old_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    target = tmp_path / "file"
    target.write_text("old")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "disk full")))
    with pytest.raises(OSError, match="disk full"):
        files.write_atomic(target, "new")
    assert target.read_text() == "old"


def test_content_is_synced_before_the_rename_and_the_folder_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = tmp_path / "file"
    target.write_text("old")
    synced: list[tuple[Path, str]] = []
    monkeypatch.setattr(files, "fsync", lambda path: synced.append((path, target.read_text())))
    files.write_atomic(target, "new")
    assert synced == [(files.temporary(target), "old"), (tmp_path, "new")]
