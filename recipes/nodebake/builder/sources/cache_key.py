"""Keep the secret that authenticates the records in the download cache. The secret is outside the cache."""

import contextlib
import functools
import os
import pwd
from pathlib import Path

from nodebake.builder.util import atomic, sudo
from nodebake.builder.util.errors import BakeError

_KEY_BYTES = 32


def path_for(cache: Path) -> Path:
    """Return the key's file. Under sudo, root uses the caller's key for the caller's cache."""
    with contextlib.suppress(OSError):
        if (user := sudo.caller()) and cache.stat().st_uid == user:
            return _path_of(user)
    return _path_of(os.geteuid())


@functools.cache
def load(path: Path) -> bytes:
    """Return the key, and generate it if necessary. A key that cannot be stored is valid for this run only."""
    key = os.urandom(_KEY_BYTES)
    with contextlib.suppress(OSError, BakeError):
        if path.exists() and path.stat().st_size == _KEY_BYTES:
            return path.read_bytes()
        user = sudo.owner_for(path) if path == _path_of(sudo.caller()) else 0
        sudo.create_directory(path.parent, user)
        with atomic.atomic_write(path, mode=0o600) as out:
            sudo.give(out.fileno(), user)
            out.write(key)
    return key


def require_stored(path: Path) -> None:
    """Raise BakeError unless later runs will have the same key."""
    with contextlib.suppress(OSError):
        if load(path) == path.read_bytes():
            return
    raise BakeError(
        "cannot store the key of the download cache: later builds would not trust the cached files",
        where=path,
        remedy="set XDG_STATE_HOME to a private directory that you can write to, also for later builds",
    )


def _path_of(user: int) -> Path:
    state = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not state.is_absolute():
        try:
            home = pwd.getpwuid(user).pw_dir  # HOME may be unset, or be another user's under sudo
        except KeyError:  # containers can run with any user ID
            home = os.environ.get("HOME", "/")
        state = Path(home, ".local/state")
    return state / "nodebake/cache.key"
