"""Running pods must not notice a failed attempt to limit their claim. XFS has projects even without quotas."""

import errno
import subprocess
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.volume_service import containers
from nodebake.agent.volume_service.cloner import freezer
from nodebake.agent.volume_service.limits import limiter, projects, xfs
from nodebake.agent.volumes import scan
from nodebake.agent.volumes.directory import LocalVolume
from nodebake.protocol.errors import AgentError

pytestmark = pytest.mark.needs("root", "mkfs.xfs")


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    image = tmp_path / "image"
    subprocess.run(["mkfs.xfs", "-q", "-d", f"file,name={image},size=300m"], check=True)
    subprocess.run(["mount", "--mkdir", "-o", "loop", image, tmp_path / "srv"], check=True)
    monkeypatch.setattr(xfs, "quota", lambda *_: xfs.Quota())
    monkeypatch.setattr(xfs, "set_limit", Mock())
    tree = tmp_path / "srv/claim"
    (tree / "tmp").mkdir(parents=True)
    (tree / "link").symlink_to("tmp")
    yield tree
    subprocess.run(["umount", tmp_path / "srv"], check=True)
    image.unlink()


def deliver(tree: Path) -> None:
    (tree / "tmp/mail").touch()
    (tree / "tmp/mail").rename(tree / "mail")


def test_nothing_is_replaced_or_refused_after_the_pause_has_ended(tree: Path) -> None:
    inode = (tree / "link").lstat().st_ino
    with scan.opened(tree) as top:
        with pytest.raises(AgentError):
            projects.create(top, lambda _: nullcontext(freezer.Pause(0)))
        assert projects.read(top) is None and (tree / "link").lstat().st_ino == inode
        deliver(tree)
        assert projects.create(top, lambda _: nullcontext(freezer.Pause(60))) == projects.read(top)
    deliver(tree)
    (tree / "link").rename(tree / "tmp/link")


def test_pods_can_rename_files_after_the_disk_was_too_full_for_a_link(
    tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(projects.os, "symlink", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with scan.opened(tree) as top:
        with pytest.raises(OSError, match="full"):
            projects.create(top, lambda _: nullcontext(freezer.Pause(60)))
        assert not xfs.passes_project_on(top)
    deliver(tree)


def test_pods_get_no_pause_that_would_be_too_short(tree: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(projects, "is_possible", lambda _: True)
    monkeypatch.setattr(containers, "pods_of", lambda *_: [])
    monkeypatch.setattr(freezer, "paused", paused := Mock())
    monkeypatch.setattr(limiter, "_LONGEST_PAUSE_S", 1e-6)
    monkeypatch.setattr(limiter.Limiter, "_ask", lambda _, claim: setattr(claim, "size", 1 << 20))
    limits = limiter.Limiter(System(tree.parent.parent), lambda: {"shop/db": LocalVolume("a", "b", "/srv/claim", 1)})
    limits.reconcile()
    assert [usage.limit for usage in limits.usages] == [0] and not paused.called
    deliver(tree)
