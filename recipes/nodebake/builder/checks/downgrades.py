"""Refuse a generation with older software than an earlier generation, which would take security fixes back."""

from collections.abc import Collection
from pathlib import Path

from debian.debian_support import Version

from nodebake.builder.model.history import History
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates.facts import Facts, Topic

_EXAMPLES = 5


def check(history: History, current: Facts, accepted: Collection[str], lock: Path) -> None:
    """Compare the versions of Debian's packages with the last ones that the history has.

    A return to the base's versions needs permission too, because a reverted lock file looks the same.
    changes.py compares the versions of components.

    Raises:
        BakeError: A version is lower, and `accepted` lacks the package's name.
    """
    before = history.first_and_last(Topic.PACKAGES)[1]
    lowered = {
        name.rpartition("/")[2]: f"{name} from {before[name]} to {version}"
        for name, version in sorted(current.get(Topic.PACKAGES, {}).items())
        if Version(version) < Version(before.get(name, version))
    }
    if refused := [name for name in lowered if name not in accepted]:
        examples = ", ".join(lowered[name] for name in refused[:_EXAMPLES])
        more = f", and {len(refused) - _EXAMPLES} more" if len(refused) > _EXAMPLES else ""
        raise BakeError(
            f"cannot downgrade {examples}{more}: the machines may lose security fixes",
            where=lock,
            remedy="restore the newest lock file or add os=current with a current mirror. "
            f"To downgrade on purpose, add accept={','.join(sorted({*accepted, *refused}))}",
        )
