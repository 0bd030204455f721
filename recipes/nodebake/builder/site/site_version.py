"""Refuse a site that a newer Nodebake has built, before any command reads or changes the site's other files."""

from collections.abc import Collection
from pathlib import Path

from packaging.version import InvalidVersion, Version

from nodebake.builder.site import history_file, ownership
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.facts import built_with
from nodebake.protocol.versions import NODEBAKE_VERSION

_DOWNGRADE = "nodebake"  # for accept=


def check(cluster_file: Path, accepted: Collection[str]) -> None:
    """Raise BakeError if a newer Nodebake built the last generation, unless the operator accepts the downgrade."""
    if _DOWNGRADE in accepted or not cluster_file.name:
        return
    path = ownership.beside(cluster_file, ".history")
    try:
        signed = history_file.read(path)
    except BakeError:
        return  # each command that needs the history raises this error again
    version = built_with(signed.history.facts) if signed else ""
    if version and _is_newer(version):
        raise BakeError(
            f"cannot use this site with Nodebake {NODEBAKE_VERSION}: it was last built with Nodebake {version}",
            where=path,
            remedy=f"install Nodebake {version} or later. To downgrade on purpose, read "
            f"recipes/docs/upgrade-nodebake.md, and add accept={','.join(sorted({*accepted, _DOWNGRADE}))}",
        )


def _is_newer(version: str) -> bool:
    try:
        return Version(version) > Version(NODEBAKE_VERSION)
    except InvalidVersion:
        return True
