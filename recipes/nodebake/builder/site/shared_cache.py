"""Share one download cache between all sites and clones of a user."""

import os
from contextlib import suppress
from pathlib import Path

from nodebake.builder.site.paths import BUILD
from nodebake.builder.util.errors import BakeError, os_errors
from nodebake.builder.util.installation import runs_in_checkout

DOWNLOADS = BUILD / "downloads"


def link_shared_cache() -> None:
    """Make build/downloads a link to the user's cache. An existing folder or link stays.

    With a link, `sudo doit` uses the same cache, although root has another home folder.

    Raises:
        BakeError: If the cache or the link cannot be created.
    """
    if DOWNLOADS.is_dir():
        return
    is_sudo = os.geteuid() == 0 and "SUDO_UID" in os.environ and Path().stat().st_uid != 0
    cache = default_cache(os.environ.get("SUDO_USER", "") if is_sudo else "")
    if DOWNLOADS.is_symlink():
        cache = DOWNLOADS.resolve()
    if is_sudo and not cache.is_dir():
        if runs_in_checkout() and not DOWNLOADS.is_symlink():  # the build creates a plain directory for the user
            return
        raise BakeError(
            "cannot create the download cache under sudo: it would belong to root",
            where=DOWNLOADS,
            remedy="run doit validate once without sudo",
        )
    remedy = f"remove {DOWNLOADS} if it exists, and set XDG_CACHE_HOME to a directory that you can write to"
    with os_errors("cannot create the download cache", remedy=remedy):
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)  # it may hold images from private registries
        BUILD.mkdir(exist_ok=True)
        with suppress(FileExistsError):  # the cache was removed and the link was not, or another build was faster
            DOWNLOADS.symlink_to(cache)


def default_cache(user: str = "") -> Path:
    """Return Nodebake's folder by the XDG Base Directory Specification 0.8, which ignores a relative path."""
    base = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return (base if base.is_absolute() else Path(f"~{user}/.cache").expanduser()) / "nodebake"
