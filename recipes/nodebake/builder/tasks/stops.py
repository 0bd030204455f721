"""Stop a build at a loss, a leak or a certain failure that the operator has not acknowledged."""

import json
import os
from collections.abc import Iterable, Sequence
from typing import Final

from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.site import expired_media, history
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.installation import with_installed_paths
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

# An emergency may need a kubeconfig. The other tasks write nothing that goes to the site.
_EXEMPT: Final = frozenset({"admin", "binaries", "os", "packages"})


def first_task(requested: Iterable[str]) -> str:
    """Return the task with which all work begins: the check for stops, unless only exempt tasks are requested."""
    return "_store" if {name.partition(":")[0] for name in requested} <= _EXEMPT else "_stops"


def check_stops(build: Build, to_install: Sequence[Node] = ()) -> None:
    """Raise BakeErrors with all stops. The checks of the site's files, objects and charts must have run before.

    Args:
        to_install: The machines whose installation media were requested.
    """
    if build.scratch:  # a rehearsal harms nothing, and its earlier state cannot be edited
        return
    log = build.host.progress.warning_log
    log.acknowledged_names = [*log.acknowledged_names, *_accepted_upgrades(build)]
    if errors := as_errors(build.cluster, log.stops()) + expired_media.errors(build, to_install):
        raise BakeErrors(errors)


def as_errors(cluster: Cluster, stops: Iterable[BakeWarning]) -> list[BakeError]:
    """Return an error for each stop, with the line that acknowledges it."""
    file = os.path.relpath(cluster.file)
    remedy = f"To accept this instead, add the next line to the list `acknowledgedWarnings:` in {file}"
    return [
        BakeError(with_installed_paths(stop.text), remedy=f"{remedy}\n  - {json.dumps(stop.name, ensure_ascii=False)}")
        for stop in stops
    ]


def _accepted_upgrades(build: Build) -> list[str]:
    """Return a name for each change that `accept=` has permitted since the base, so that nobody decides twice.

    A receipt that lowers the base may be forged, so it brings back no permission that `since=` has ended.
    """
    generations = history.with_base(build, build.ownership.history())
    records = min(generations.after_base, generations.without_receipt.after_base, key=len)
    accepted = build.host.accepted.union(*(record.accepted for record in records))
    # The name for accept= has no namespace if the manifest has none.
    in_default = {name.replace("/", "/default/") for name in accepted if name.count("/") == 1}
    return [f"{Kind.REJECTED_UPGRADE}:{name}" for name in sorted(accepted | in_default)]
