"""The link from a site to the user's download cache."""

import os
import pwd
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodebake.builder.site.shared_cache import DOWNLOADS, link_shared_cache
from nodebake.builder.util.errors import BakeError


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work in an empty site, as a user with an empty home folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.delenv("SUDO_UID", raising=False)
    return tmp_path / "home"


@pytest.mark.parametrize(("variable", "cache"), [("", ".cache"), ("relative", ".cache"), ("{home}/large", "large")])
def test_the_cache_is_private_and_where_xdg_says(
    home: Path, monkeypatch: pytest.MonkeyPatch, variable: str, cache: str
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", variable.format(home=home))
    link_shared_cache()
    assert DOWNLOADS.readlink() == home / cache / "nodebake"
    assert DOWNLOADS.stat().st_mode & 0o777 == 0o700


def test_a_folder_of_the_site_stays(home: Path) -> None:
    DOWNLOADS.mkdir(parents=True)
    link_shared_cache()
    assert not DOWNLOADS.is_symlink() and not home.exists()


def test_a_removed_cache_is_created_again_where_the_link_leads(home: Path) -> None:
    DOWNLOADS.parent.mkdir()
    DOWNLOADS.symlink_to(home / "elsewhere")
    link_shared_cache()
    assert [path.name for path in home.iterdir()] == ["elsewhere"]


def test_a_home_folder_that_cannot_be_written_is_reported(home: Path) -> None:
    home.touch()
    with pytest.raises(BakeError, match="set XDG_CACHE_HOME"):
        link_shared_cache()


@pytest.fixture
def sudo(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if os.geteuid() == 0:
        os.chown(".", 1000, 1000)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("SUDO_UID", "1000")
    monkeypatch.setenv("SUDO_USER", "operator")
    monkeypatch.setenv("HOME", str(home.with_name("root")))
    monkeypatch.setattr(pwd, "getpwnam", {"operator": SimpleNamespace(pw_dir=str(home))}.get)


def test_sudo_uses_the_existing_cache_of_its_caller(home: Path, sudo: None) -> None:
    (home / ".cache/nodebake").mkdir(parents=True)
    link_shared_cache()
    assert DOWNLOADS.readlink() == home / ".cache/nodebake"


@pytest.mark.needs("root")
def test_sudo_creates_the_cache_for_its_caller(home: Path, sudo: None) -> None:
    link_shared_cache()
    assert DOWNLOADS.readlink() == home / ".cache/nodebake"
    assert {path.stat().st_uid for path in (home / ".cache", DOWNLOADS)} == {1000}
    assert not home.with_name("root").exists()


@pytest.mark.needs("root")
def test_sudo_in_a_site_of_root_keeps_the_cache_with_root(home: Path, sudo: None) -> None:
    os.chown(".", 0, 0)
    link_shared_cache()
    assert DOWNLOADS.readlink() == home.with_name("root") / ".cache/nodebake"
    assert DOWNLOADS.stat().st_uid == 0


@pytest.mark.needs("root")
def test_sudo_creates_no_cache_in_another_users_directory(home: Path, sudo: None) -> None:
    other = home.with_name("other")
    other.mkdir()
    DOWNLOADS.parent.mkdir()
    DOWNLOADS.symlink_to(other / ".cache/nodebake")
    with pytest.raises(BakeError, match="another user's directory"):
        link_shared_cache()
    assert not any(other.iterdir())
