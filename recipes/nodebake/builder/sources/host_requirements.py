"""Report everything that the build host lacks in one message, before a build creates anything."""

import shutil
from pathlib import Path

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.sources import binaries, releases
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import used_components
from nodebake.builder.sources.debian import mirrors
from nodebake.builder.util.errors import BakeError, combined

DEBIAN_VERSION = Path("/etc/debian_version")  # Ubuntu and other derivatives have this file too
_PROGRAMS = {"apt-get": "apt", "dpkg-deb": "dpkg", "setpriv": "util-linux", "tar": "tar"}  # -> Debian package


def check(cluster: Cluster, build_host: BuildHost) -> None:
    """Raise one BakeError with all that is missing.

    Whether compilers are needed depends on the cache and the network. If nothing else is missing, the step that obtains
    the components finds that out.
    """
    if not DEBIAN_VERSION.exists():
        raise BakeError(
            "cannot build on this host: a build runs apt and Linux binaries, so it needs Debian or Ubuntu",
            remedy="run doit in a container: see recipes/docs/build-hosts.md",
        )
    missing = {program: package for program, package in _PROGRAMS.items() if not shutil.which(program)}
    if not build_host.imported and not mirrors.candidates(cluster.debian_mirror)[0]:
        missing["the address of a Debian mirror (`downloads.debianMirror` is not set)"] = "python-apt-common"
    if not missing:
        return
    remedy = f"apt install {' '.join(missing.values())}"
    errors = [BakeError(f"cannot build on this host: it lacks {', '.join(missing)}", remedy=remedy)]
    try:
        binaries.check_toolchain(used_components(cluster).values(), *{arch for _, arch in cluster.payloads})
    except BakeError as error:
        if build_host.source == "modules":
            errors.append(error)
        elif not (build_host.source or build_host.imported) and releases.is_cut_off(build_host):
            errors.append(BakeError(f"cannot reach any release host, and {error.problem}", remedy=error.remedy))
    raise combined(errors)
