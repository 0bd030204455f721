"""Remove copies of secrets from an installed machine, and make cloud-init ignore further seeds."""

from __future__ import annotations

import logging
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts.media import TARBALL
from nodebake.protocol.artifacts.payload import VOLUME_ARCHIVE

from ..host.system import System

log = logging.getLogger(__name__)

_CLOUD_INIT_SEEDS = ("/var/lib/cloud/seed/nocloud", "/var/lib/cloud/seed/nocloud-net")


def remove_tarball_copies(system: System, media: Path | None) -> None:
    """Remove the node tarball from the folder that the operator has named, and from the folders for seeds."""
    folders = [system.path(seed) for seed in (paths.INSTALLER_SEED, *_CLOUD_INIT_SEEDS)]
    if media is not None:
        folders.insert(0, media)
    for folder in folders:
        tarball = folder / TARBALL
        if not tarball.exists():
            continue
        try:
            tarball.unlink()
        except OSError as error:  # the folder is mounted read-only
            log.debug("cannot remove %s, which contains secrets: %s", tarball, error.strerror)
        else:
            log.info("removed %s, because it contains secrets", tarball)
    system.path(f"{paths.INSTALLER_SEED}/{VOLUME_ARCHIVE}").unlink(missing_ok=True)  # from an ISO with a passphrase


def disable_cloud_init(system: System) -> None:
    """Make sure that nobody can change this machine with another volume that has the label cidata."""
    if system.path("/etc/cloud").is_dir():
        system.path("/etc/cloud/cloud-init.disabled").touch()
