"""Find the newest patch release of a component.

Release hosts and their mirrors have no common list of versions. So Nodebake asks for the checksums of the next
versions, as a build would. That needs no further host or login, and finds only releases that a build can download.
"""

import re

from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.versions import numbers
from nodebake.builder.sources import binaries, checksums, golang
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import Component
from nodebake.builder.sources.http.http_client import NotServed
from nodebake.builder.sources.oci.pull import find_index

_MAX_MISSING = 3  # versions in a row; projects sometimes skip a number, or withdraw a release


def newest(component: Component, arch: Arch, build_host: BuildHost) -> str:
    """Return the newest patch release that the cluster's source of a component has, or else the present version.

    Raises:
        BakeError: The source does not answer, refuses a request, or does not even have the component's version.
    """
    series = ".".join(component.version.split(".")[:2])
    if binaries.source_of(component, arch, build_host) == "modules":
        versions = _module_versions(component, build_host)
        releases = [version for version in versions if re.fullmatch(rf"{re.escape(series)}\.[0-9]+", version)]
        return max([component.version, *releases], key=numbers)
    _require_release(component, arch, build_host)  # otherwise a wrong mirror would look like "nothing newer"
    version = component.version
    patch = (*numbers(version), 0)[2]
    missing = 0
    while missing < _MAX_MISSING:
        patch += 1
        try:
            _require_release(component.at(f"{series}.{patch}"), arch, build_host)
        except NotServed as error:
            if error.status != 404:
                raise
            missing += 1
        else:
            version = f"{series}.{patch}"
            missing = 0
    return version


def _require_release(component: Component, arch: Arch, build_host: BuildHost) -> None:
    release = component.release
    location = component.fill(str(release.image or release.url), arch=arch, file=next(iter(component.files), ""))
    if release.image:
        find_index(location, build_host)
    else:
        checksums.published(component, location, build_host)


def _module_versions(component: Component, build_host: BuildHost) -> list[str]:
    if component.modules is None:  # pause, which is then a program of Debian
        return []
    go_mod = (binaries.MODULES / component.name / "go.mod").read_text(encoding="utf-8")
    module = golang.module_of(component.modules.packages[component.files[0]], go_mod)
    with build_host.cache.temporary_folder() as scratch:
        return golang.module_versions(module, scratch)
