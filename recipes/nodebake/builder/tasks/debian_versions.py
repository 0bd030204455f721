"""Lock all Debian packages that a cluster needs, before any step uses one of them."""

import os
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Address
from itertools import product
from typing import get_args

from nodebake.builder.artifacts import disk, layers
from nodebake.builder.artifacts.operating_system import image
from nodebake.builder.checks import downgrades, netplan
from nodebake.builder.checks.machine_files import added, debian
from nodebake.builder.clusterfile import locations
from nodebake.builder.model.cluster import BackupTarget, Cluster, Endpoint, LoadBalancer, LogCollector, Role
from nodebake.builder.model.files import Fetched
from nodebake.builder.render import overlays
from nodebake.builder.site.context import Build
from nodebake.builder.sources import images
from nodebake.builder.sources.debian import apt, packages, pending, runtime, versions
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.updates.facts import Topic


def lock_debian_versions(build: Build, is_update: bool = False) -> None:
    """Complete the lock file, and report the changes.

    Raises:
        BakeError: Versions have to be chosen, but the mirror or its security index is unusable.
    """
    _lock(build, _tools(build.cluster), "update" if is_update else None)
    build.remember_lock()


def packages_of_all_roles(build: Build) -> list[Fetched]:
    """Lock and download the packages for an export, with those that other roles and settings would need."""
    cluster = build.cluster
    choices = build.host.choices
    payloads = list(_possible_payloads(cluster))
    others = [*_tools(cluster), netplan.request(cluster), debian.request(cluster), *payloads]
    _lock(build, others, "export")
    for arch in {request.arch for request in payloads}:  # inside the air gap, a conflict would cost another trip
        keys = dict.fromkeys(request.key for request in (*_shipped(cluster), *payloads) if request.arch == arch)
        versions.require_one_version(keys, choices.section(packages.SECTION), choices)
    debs = []
    for request in dict.fromkeys([*_shipped(cluster), *others]):
        debs += packages.obtain_request(request, cluster, build.host)
        if not request.entry(build.host).verified():  # after accept=unlistedPackages
            raise BakeError("cannot export packages that Debian's index does not list", remedy="add os=current")
    return debs


def _possible_payloads(cluster: Cluster) -> Iterator[Request]:
    """Yield each role's request for every combination of the settings that select packages."""
    vips = (None, IPv4Address("192.0.2.1"))
    targets = (None, BackupTarget())
    collectors = (None, LogCollector(Endpoint("192.0.2.1"), ca=""))
    for load_balancer, vip, target, collector in product(get_args(LoadBalancer), vips, targets, collectors):
        variant = replace(cluster, load_balancer=load_balancer, vip=vip, backup_target=target, log_collector=collector)
        for role, (_, arch) in product(get_args(Role), cluster.payloads):
            yield Request.of(overlays.packages(variant, role), "whole", arch)


def _lock(build: Build, others: list[Request], command: str | None) -> None:
    """Lock the shipped packages and others. `command` is None unless it brings updates to a site."""
    is_updated = build.shared and build.shared.has_updated_debian  # a second update would drop other sites' packages
    refresh = not is_updated and (build.updates_debian if command else build.debian == "current")
    cluster = build.cluster
    if refresh and build.host.site and not (build.shared or build.scratch):
        _require_only_site(build)

    def check(chosen: dict[str, str]) -> None:  # otherwise a lagging mirror leaves a lock file that no build accepts
        history = build.ownership.history()
        downgrades.check(history, {Topic.PACKAGES: chosen}, build.host.accepted, build.host.choices.path)

    had_versions = bool(build.host.choices.section(versions.SECTION))
    try:
        changes = versions.choose(_shipped(cluster), others, cluster, build.host, refresh=refresh, check=check)
    except BakeError as error:
        extras = {*cluster.extra_packages, *(str(package.path) for package in cluster.local_packages)}
        if isinstance(error, apt.Unresolvable) and set(error.names) & extras:
            raise BakeError(
                error.problem,
                where=locations.parse(cluster.file).place("operatingSystem", "extraPackages", key=True),
                remedy="add what Debian 13 lacks as a .deb file, and remove packages that conflict with the image",
            ) from error
        if not refresh:
            raise
        raise BakeError(
            f"cannot get Debian's updates: {error.problem}",
            where=error.where,
            remedy=f"{error.remedy}. To continue without Debian's updates, use os=locked",
        ) from error
    if is_updated:  # the first site has reported the updates, and this site's own packages would all look new
        return
    if refresh and build.shared:
        build.shared.has_updated_debian = True
    for change in changes:
        build.host.progress.note(f"Debian package {change}")
    if refresh and had_versions and not changes:
        scope = f" for the site {build.host.site}" if build.shared else ""
        build.host.progress.note(f"Debian has no updates{scope}.")
    if command and had_versions and not (refresh or build.debian or build.host.imported):
        pending.warn_about_fixes(cluster, build.host, command)


def _require_only_site(build: Build) -> None:
    """Refuse new versions for one of several sites: they would reach the others, and unlock their own packages."""
    if others := versions.other_sites(build.host.choices, build.host.site):
        directory = os.path.relpath(build.cluster.file.parent)
        raise BakeError(
            f"cannot take Debian's updates for one site: {build.host.site} shares versions with {abbreviate(others)}",
            where=build.host.choices.path,
            remedy=f"take the updates for all sites with cluster={directory}, or keep the versions with os=locked",
        )


def _shipped(cluster: Cluster) -> list[Request]:
    requests = []
    for role, arch in cluster.payloads:
        requests.append(Request.of(overlays.packages(cluster, role), "whole", arch))
        requests += images.debian_requests(cluster, arch)
        if cluster.has_os_image:
            requests += image.debian_requests(cluster, arch)
    return requests


def _tools(cluster: Cluster) -> list[Request]:
    groups: list[tuple[str, ...]] = [(runtime.PYTHON,), layers.TOOLS]
    if cluster.has_os_image:
        groups += [image.TOOLS, disk.TOOLS]
    requests = [netplan.request(cluster)] if cluster.has_netplan else []
    if added.needs_debian(cluster):
        requests.append(debian.request(cluster))
    for _, arch in cluster.payloads:
        requests.append(Request.of([packages.SECCOMP], "only", arch))
        requests += [Request.of(names, "whole", native_arch() or arch) for names in groups]
    return requests
