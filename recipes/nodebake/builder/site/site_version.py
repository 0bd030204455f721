"""Compare this version of Nodebake with those that have built the site."""

from collections.abc import Collection
from pathlib import Path

from packaging.version import InvalidVersion, Version

from nodebake.builder.model.history import History
from nodebake.builder.site import history_file, ownership
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.updates.facts import NODEBAKE, built_with
from nodebake.protocol.versions import NODEBAKE_VERSION, REQUIRED_NODEBAKE, is_too_old, minor

_DOWNGRADE = "nodebake"  # for accept=


def check(cluster_file: Path, accepted: Collection[str]) -> None:
    """Raise BakeError if a newer Nodebake built the last generation, unless the operator accepts the downgrade.

    Call this before a command reads or changes the site's other files.
    """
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
            f"cannot use this site directory with Nodebake {NODEBAKE_VERSION}: "
            f"it was last built with Nodebake {version}",
            where=path,
            remedy=f"install Nodebake {version} or later. To downgrade on purpose, read "
            f"recipes/docs/upgrade-nodebake.md, and add accept={','.join(sorted({*accepted, _DOWNGRADE}))}",
        )


def warnings(history: History) -> list[BakeWarning]:
    """Warn if the cluster may run a version that is too old for an update, and has never got the required release.

    This is no error: the site may need new ISOs to restore a lost cluster, and only the cluster knows what it runs.
    """
    changes = [history.base.facts, *(record.difference for record in history.after_base)]
    versions = [version for change in changes for version in change.get(NODEBAKE, {}).values() if version]
    too_old = list(filter(is_too_old, versions))
    if not too_old or minor(REQUIRED_NODEBAKE) in map(minor, versions):
        return []
    text = (
        f"a cluster that runs Nodebake {too_old[-1]} refuses the updates of Nodebake {NODEBAKE_VERSION}. Update to "
        f"Nodebake {REQUIRED_NODEBAKE} first, and finish that update (recipes/docs/upgrade-nodebake.md). If the "
        "cluster already runs a later version, add since= with its generation"
    )
    return [BakeWarning(Kind.SKIPPED_RELEASE, text)]


def _is_newer(version: str) -> bool:
    try:
        return Version(version) > Version(NODEBAKE_VERSION)
    except InvalidVersion:
        return True
