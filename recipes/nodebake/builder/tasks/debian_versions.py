"""Lock all Debian packages that a cluster needs, before any step uses one of them."""

from __future__ import annotations

from recipes.agent.protocol.facts import Topic
from recipes.artifacts import disk
from recipes.artifacts.operating_system import image
from recipes.checks import downgrades
from recipes.clusterfile import locations
from recipes.model.cluster import Cluster
from recipes.render import overlays
from recipes.sources import images
from recipes.sources.debian import apt, packages, runtime, versions
from recipes.sources.debian.packages import Request
from recipes.sources.golang import native_arch
from recipes.tasks.context import Build
from recipes.tasks.steps import payloads
from recipes.util.errors import BakeError


def lock_debian_versions(build: Build, refresh: bool) -> None:
    """Complete the lock file, and report the changes. With `refresh`, take the mirror's current versions.

    Raises:
        BakeError: Versions have to be chosen, but the mirror or its security index is unusable.
    """
    cluster = build.cluster

    def check(chosen: dict[str, str]) -> None:  # otherwise a lagging mirror leaves a lock file that no build accepts
        history = build.ownership.history()
        downgrades.check(history, {Topic.PACKAGES: chosen}, build.host.accepted, build.host.choices.path)

    try:
        changes = versions.choose(_shipped(cluster), _tools(cluster), cluster, build.host, refresh=refresh, check=check)
    except BakeError as error:
        if isinstance(error, apt.Unresolvable) and set(error.names) & set(cluster.extra_packages):
            raise BakeError(
                error.problem,
                where=locations.parse(cluster.file).place("extraPackages", key=True),
                remedy="name only packages that Debian 13 has, and that do not replace those of the image",
            ) from error
        if not refresh:
            raise
        raise BakeError(
            f"cannot get Debian's updates: {error.problem}",
            where=error.where,
            remedy=f"{error.remedy}. For a bundle without Debian's updates, run: doit update os=locked",
        ) from error
    build.remember_lock()
    for change in changes:
        build.host.progress.note(f"Debian package {change}")
    if refresh and not changes:
        build.host.progress.note("Debian has no updates.")


def _shipped(cluster: Cluster) -> list[Request]:
    requests = []
    for role, arch in cluster.payloads:
        requests.append(Request.of(overlays.packages(cluster, role), "whole", arch))
        requests += images.debian_requests(cluster, arch)
        if cluster.has_os_image:
            requests += image.debian_requests(cluster, arch)
    return requests


def _tools(cluster: Cluster) -> list[Request]:
    groups: list[tuple[str, ...]] = [(runtime.PYTHON,), payloads.TOOLS]
    if cluster.has_os_image:
        groups += [image.TOOLS, disk.TOOLS]
    requests = []
    for _, arch in cluster.payloads:
        requests.append(Request.of([packages.SECCOMP], "only", arch))
        requests += [Request.of(names, "whole", native_arch() or arch) for names in groups]
    return requests
