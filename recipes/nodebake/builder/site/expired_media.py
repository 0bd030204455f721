"""Say what the media of a build can still do after media.installBy."""

from collections.abc import Sequence
from datetime import datetime, timedelta

from nodebake.builder.model.cluster import Node
from nodebake.builder.site import history, receipts
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_MAX_NAMES = 20  # in a command to copy


def machines(build: Build, nodes: Sequence[Node]) -> list[str]:
    """Return the names of those machines whose installBy has passed."""
    return [node.name for node in nodes if not node.denied and build.secrets.life(node.name).install_by <= build.now]


def warnings(build: Build) -> list[BakeWarning]:
    """Warn if installBy has passed for any machine."""
    if not (expired := machines(build, build.cluster.nodes)):
        return []
    text = (
        f"installBy has passed for {abbreviate(expired)}. Their artifacts can renew running machines and repair "
        "control planes. Workers join only after `nodebake admit`. For a load balancer or a new cluster, "
        f"{_renewal(build, expired)}"
    )
    return [BakeWarning(Kind.INSTALL_BY_PASSED, text)]


def errors(build: Build, nodes: Sequence[Node]) -> list[BakeError]:
    """Return an error if the media of these machines have expired, and the site may still have to be installed."""
    expired = machines(build, nodes)
    if not expired or _is_installed(build):
        return []
    error = BakeError(
        f"cannot build media that install a new cluster: installBy has passed for {abbreviate(expired)}",
        where=build.cluster.file,
        remedy=f"if the site is not installed yet, {_renewal(build, machines(build, build.cluster.nodes))}\n"
        f"  -> If the site is installed, build this site once with since=N, where N is the generation that "
        f"`nodebake status` shows. Or bring its receipt back as {receipts.path(build)}",
    )
    return [error]


def _is_installed(build: Build) -> bool:
    """Return whether a receipt, `since=` or `after=` has ever shown that the site runs."""
    generations = history.with_base(build, build.ownership.history())
    has_adopted = build.after or generations.lineage.adopted
    return bool(generations.since or has_adopted or receipts.find(build).receipt)


def _renewal(build: Build, expired: Sequence[str]) -> str:
    if isinstance(build.cluster.install_by, datetime) or len(expired) > _MAX_NAMES:
        day = build.now + min(timedelta(days=90), build.cluster.validity.leaf / 2)
        return f"write a later date in the cluster file, such as media.installBy: {day:%Y-%m-%d}"
    return f"run: doit rekey {' '.join(expired)}"
