import logging
from pathlib import Path

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.install import cleanup
from nodebake.protocol.artifacts import disk_layout


def test_copies_of_the_tarball_are_removed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "nodebake.agent")
    system = System(tmp_path)
    media = tmp_path / "media"
    folders = (media, tmp_path / "var/lib/cloud/seed/nocloud")
    for folder in folders:
        folder.mkdir(parents=True)
        (folder / "node.tar").write_text("secret")
        (folder / "other").write_text("kept")
    cleanup.remove_tarball_copies(system, media)
    assert [[path.name for path in folder.iterdir()] for folder in folders] == [["other"], ["other"]]
    assert caplog.text.count("because it contains secrets") == 2


def test_the_installers_copy_of_the_tarball_is_removed(tmp_path: Path) -> None:
    tarball = tmp_path / disk_layout.TARBALL
    tarball.parent.mkdir(parents=True)
    tarball.touch()
    cleanup.remove_tarball_copies(System(tmp_path), None)
    assert not tarball.exists()
