"""Find the cluster's own keys among the files that git tracks. The encrypted secret store belongs there."""

import os
import re
import stat
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pyrage

from nodebake.builder.credentials.encryption import ENCRYPTED
from nodebake.builder.credentials.recipients import NO_SITE_KEY
from nodebake.builder.site.context import Build
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_SECRET_OF_STORE: Final = re.compile(
    r".*\.(key|passphrase|seed)|console/.*|journal|(last-build|site-files|ssh-host-keys|tokens)\.json"
)
_AGE_KEY: Final = re.compile(rb"AGE-SECRET-KEY-1[0-9A-Z]{58}")
_MAX_KEY_FILE_BYTES: Final = 4096  # a repository may have gigabytes of images
# A key rotation is no remedy, because it keeps the key that signs updates.
_STOLEN_STORE: Final = 'follow "A stolen secret store" in recipes/docs/revoke-access.md'


def warnings(build: Build, tracked: Collection[str]) -> Iterator[BakeWarning]:
    """Yield a warning for a plain secret store, for each key of the encrypted store, and for each kubeconfig.

    Args:
        tracked: Files that git tracks, as absolute paths without symbolic links in their directories.
            They are texts, because pathlib would take longer than reading the files.
    """
    store = build.store_dir.resolve()
    in_store = [name.removeprefix(f"{store}/") for name in tracked if name.startswith(f"{store}/")]
    if any(map(_SECRET_OF_STORE.fullmatch, in_store)):
        yield _warning(store, "the cluster's unencrypted keys", _STOLEN_STORE)
    encrypted = store / ENCRYPTED
    for path in sorted(Path(name) for name in tracked if _opens(name, encrypted)):
        remedy = f"encrypt the store for a new key with accept={NO_SITE_KEY}, and {_STOLEN_STORE}"
        yield _warning(path, "the key of the secret store", remedy)
    for path in map(Path.resolve, build.paths.kubeconfigs.values()):
        if str(path) in tracked:
            yield _warning(path, "an administrator's key", "follow recipes/docs/revoke-access.md")


def _warning(path: Path, content: str, remedy: str) -> BakeWarning:
    text = (
        f"git tracks {path}, which contains {content}. Remove it from the repository with `git rm -r --cached`. "
        f"If it was committed, {remedy}"
    )
    return BakeWarning(Kind.CLUSTER_KEYS_IN_GIT, text, path.name)


def _opens(file: str, encrypted: Path) -> bool:
    """Return whether a file has an age key that decrypts another file."""
    with suppress(OSError):
        status = os.lstat(file)
        if not stat.S_ISREG(status.st_mode) or status.st_size > _MAX_KEY_FILE_BYTES:
            return False
        for key in _AGE_KEY.findall(Path(file).read_bytes()):
            with suppress(pyrage.IdentityError, pyrage.DecryptError):
                pyrage.decrypt(encrypted.read_bytes(), [pyrage.x25519.Identity.from_str(key.decode())])
                return True
    return False
