"""Find Debian's updates of the locked packages."""

from collections.abc import Iterator
from typing import NamedTuple

from debian.debian_support import Version

from nodebake.builder.model.cluster import Arch, Cluster
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import apt
from nodebake.builder.sources.debian.versions import debian_versions
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning


class Update(NamedTuple):
    """A newer version of a locked Debian package. The fields are keys of `doit outdated --json`."""

    name: str
    arch: Arch
    version: str
    newest: str
    security: bool  # the security archive has a later version. Backports has no such archive, so its updates count


def updates(cluster: Cluster, host: BuildHost, *, security_only: bool = False) -> Iterator[Update]:
    """Yield the updates of the packages that machines get. Raise BakeError without a current security index."""
    all_locked = debian_versions(host.choices, host.site)
    for arch in sorted({arch for _, arch in cluster.payloads}):
        locked = {key.partition("/")[2]: version for key, version in all_locked.items() if key.startswith(f"{arch}/")}
        if not locked:
            continue
        with apt.connect(arch, cluster, host, security_only=security_only) as archive:
            offers = archive.offers(list(locked))
        for name, version in sorted(locked.items()):
            newer = [(offer, suite) for offer, suite in offers.get(name, ()) if Version(offer) > Version(version)]
            if "~bpo" not in version:  # Debian's mark of a backport. No other package gets updates from that suite
                newer = [(offer, suite) for offer, suite in newer if suite != apt.BACKPORTS]
            if newer:
                newest = max((offer for offer, _ in newer), key=Version)
                is_fix = any(suite in (apt.SECURITY, apt.BACKPORTS) for _, suite in newer)
                yield Update(name, arch, version, newest, is_fix)


def warn_about_fixes(cluster: Cluster, host: BuildHost, command: str) -> None:
    """Warn if the locked versions lack security fixes, or if that is unknown. `command` is "update" or "export"."""
    try:
        names = sorted({update.name for update in updates(cluster, host, security_only=True) if update.security})
    except BakeError as error:
        text = f"cannot check for Debian's security fixes: {error.problem}. For a remedy, run: doit outdated"
        host.progress.warn(BakeWarning(Kind.SKIPPED_CHECK, text, "security-fixes"))
        return
    if names:
        text = f"Debian has security fixes for {abbreviate(names)}. To take them, run: doit {command} os=current"
        host.progress.warn(BakeWarning(Kind.SECURITY_FIXES, text))
