"""The key that authenticates the cache's records is private, and later runs find it again."""

import os
import pwd
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodebake.builder.sources import cache_key
from nodebake.builder.util.errors import BakeError

key_of_a_run = cache_key.load.__wrapped__


def test_the_key_is_private(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    path = cache_key.path_for(tmp_path / "cache")
    cache_key.require_stored(path)
    assert key_of_a_run(path) == key_of_a_run(path)
    assert (tmp_path / "nodebake/cache.key").stat().st_mode & 0o777 == 0o600


def test_a_key_that_cannot_be_stored_lasts_for_one_run() -> None:
    path = Path("/dev/null/cache.key")
    assert key_of_a_run(path) != key_of_a_run(path)
    with pytest.raises(BakeError, match="XDG_STATE_HOME"):
        cache_key.require_stored(path)


def test_a_user_without_an_account_has_a_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 1_234_567)
    assert cache_key.path_for(tmp_path / "cache") == tmp_path / ".local/state/nodebake/cache.key"


def test_root_trusts_the_owner_of_the_cache_only_under_their_sudo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Inside the air gap, `sudo doit rehearse` cannot verify the lock file again."""
    owner = os.geteuid() or 4711
    os.chown(tmp_path, owner, -1)
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", lambda user: SimpleNamespace(pw_dir=f"{tmp_path}/{user}"))
    monkeypatch.setattr(os, "geteuid", lambda: owner)
    owners_key = cache_key.path_for(tmp_path)
    cache_key.require_stored(owners_key)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("SUDO_UID", str(owner))
    assert cache_key.path_for(tmp_path) == owners_key
    monkeypatch.setenv("SUDO_UID", str(owner + 1))
    assert cache_key.path_for(tmp_path).is_relative_to(tmp_path / "0")


@pytest.mark.needs("root")
@pytest.mark.parametrize("owner", [4711, 0])
def test_a_new_key_under_sudo_belongs_to_the_owner_of_the_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: int
) -> None:
    """Otherwise the user's next build would not trust what a first build under sudo has cached."""
    os.chown(tmp_path, owner, -1)
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", lambda user: SimpleNamespace(pw_dir=f"{tmp_path}/{user}"))
    monkeypatch.setenv("SUDO_UID", "4711")
    cache_key.require_stored(cache_key.path_for(tmp_path))
    assert (tmp_path / f"{owner}/.local/state/nodebake/cache.key").is_file()
    assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {owner}


@pytest.mark.needs("root")
def test_a_key_in_roots_state_directory_stays_with_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("SUDO_UID", "4711")
    cache_key.require_stored(cache_key.path_for(tmp_path))
    assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {0}
