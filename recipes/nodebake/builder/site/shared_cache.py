"""Share one download cache between all sites and clones of a user."""

import os
from contextlib import suppress
from pathlib import Path

from nodebake.builder.site.paths import BUILD
from nodebake.builder.util import sudo
from nodebake.builder.util.errors import BakeError, os_errors

DOWNLOADS = BUILD / "downloads"


def link_shared_cache() -> None:
    """Make build/downloads a link to the user's cache. An existing folder or link stays.

    With a link, `sudo doit` uses the same cache, although root has another home folder.

    Raises:
        BakeError: If the cache or the link cannot be created.
    """
    if DOWNLOADS.is_dir():
        return
    user = sudo.caller() if Path().stat().st_uid != 0 else 0  # root's own site has root's cache
    cache = default_cache(os.environ.get("SUDO_USER", "") if user else "")
    if DOWNLOADS.is_symlink():
        cache = DOWNLOADS.resolve()
    remedy = f"remove {DOWNLOADS} if it exists, and set XDG_CACHE_HOME to a directory that you can write to"
    with os_errors("cannot create the download cache", remedy=remedy):
        if user and not cache.is_dir() and not sudo.owner_for(cache):
            raise BakeError("cannot create the download cache in another user's directory", where=cache, remedy=remedy)
        sudo.create_directory(cache, user)  # private, because it may hold images from private registries
        BUILD.mkdir(exist_ok=True)
        with suppress(FileExistsError):  # the cache was removed and the link was not, or another build was faster
            DOWNLOADS.symlink_to(cache)


def default_cache(user: str = "") -> Path:
    """Return Nodebake's folder by the XDG Base Directory Specification 0.8, which ignores a relative path."""
    base = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return (base if base.is_absolute() else Path(f"~{user}/.cache").expanduser()) / "nodebake"
