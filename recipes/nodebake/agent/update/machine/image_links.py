"""Keep each image blob only once on a control plane, with a hard link from the content store to the blob store.

The shared file is always root's verified copy, so the content service still cannot change what the machine uses.
Layers keep their second copy: they are small, and the only control plane of a cluster repairs its services with it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from contextlib import ExitStack, suppress

from nodebake.protocol import paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import IMAGES

from ...host.system import System
from ...install.store import blobs

log = logging.getLogger(__name__)

_STORED = f"{paths.CONTENT_STORE}/files"


def duplicates(system: System, parts: Iterable[Part]) -> list[Part]:
    """Return the image blobs of which the content store has its own copy on the file system of the blob store."""
    return [part for part in parts if part.name.startswith(IMAGES) and _is_duplicate(system, part)]


def link(system: System, verified: Iterable[Part]) -> None:
    """Replace the content store's copies of these parts. A failure only costs space."""
    for part in verified:
        try:
            _link(system, part)
        except OSError as error:
            log.warning("cannot link %s into %s, so it takes its space twice: %s", part.name, _STORED, error)


def _is_duplicate(system: System, part: Part) -> bool:
    try:
        stored = blobs.path(system, part, _STORED).lstat()
    except OSError:
        return False
    with suppress(FileNotFoundError):
        if os.path.samestat(stored, blobs.path(system, part).stat()):
            return False
    return system.path(_STORED).stat().st_dev == system.path(paths.BLOBS).stat().st_dev


def _link(system: System, part: Part) -> None:
    temporary = f"{part.digest}.link"
    with ExitStack() as stack:
        # The content service owns this directory, and could replace it with a symbolic link.
        folder = os.open(system.path(_STORED), os.O_DIRECTORY | os.O_NOFOLLOW)
        stack.callback(os.close, folder)
        with suppress(FileNotFoundError):
            os.unlink(temporary, dir_fd=folder)
        os.link(blobs.path(system, part), temporary, dst_dir_fd=folder)
        os.replace(temporary, part.digest, src_dir_fd=folder, dst_dir_fd=folder)
