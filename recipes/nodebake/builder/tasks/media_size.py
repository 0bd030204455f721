"""Recommend thin media before a build fills the disk with full media."""

from nodebake.builder.artifacts import payload
from nodebake.builder.site.context import Build
from nodebake.builder.util.progress import amount, warning_line
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_HUGE_MEDIA_BYTES = 20 * 10**9


def check_media_size(build: Build) -> None:
    """Warn if full media would be huge. Unlike other warnings, this one is also printed at once."""
    cluster = build.cluster
    sizes = {kind: payload.read(build.paths.payload_record(*kind), build.host.cache).size for kind in cluster.payloads}
    full = [sizes[machine.role, machine.arch] for machine in cluster.nodes if machine.media == "full"]
    total = 2 * sum(full)  # each machine has a tarball and an ISO
    if len(full) > 1 and total > _HUGE_MEDIA_BYTES:
        text = (
            f"the full media of {len(full)} machines need at least {amount(total, 'bytes')}, because each has its own "
            "copies of the payload. A build directory needs less only on XFS or Btrfs. To write the payloads only "
            "once, set media.type: thin (recipes/docs/other-media.md)"
        )
        warning = BakeWarning(Kind.HUGE_MEDIA, text)
        if not warning.matches(cluster.acknowledged_warnings):
            build.host.progress.note(warning_line(warning))
        build.host.progress.warning_log.add(warning)
