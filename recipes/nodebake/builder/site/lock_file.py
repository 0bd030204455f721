"""The lock file: what the builds of a cluster have resolved. It has no secret.

The file is beside the cluster file or its base file, and belongs into version control. Its content must not depend on
the build host's paths or on the time, so that a build of the same state leaves the file as it is. The modules in
builder/sources/ write its sections, and verify each entry before a build host first uses it (lock_entry.py):

    section                    pins                                      is verified against
    charts                     downloaded Helm charts                    their repository, and signedBy
    checksums                  releases whose digests Nodebake lacks     upstream's checksum
    components                 version, source, toolchain and binaries   known digests, a download or a compilation
    definitions, os, runtime   definitions, system, files of packages    a rebuild
    packages                   Debian packages                           Debian's signed index, even if expired
    tags                       the digests of image tags                 the repository, where any image passes
    signatures                 accepted image signatures                 the repository, and signedBy

`debian` has the date of the security index, and `images` the source of the pause image. `import` names the last
imported export, and turns off all downloads. `rehearsed` has the images that a rehearsal has seen each controller
start. Its entries only decide about a warning, so they are not verified.
"""

from pathlib import Path

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.site import ownership
from nodebake.builder.util.statefile import StateFile


def of(cluster: Cluster) -> StateFile:
    """Return the lock file of a cluster. Sites with a base file share sites.lock, usually beside that file.

    A base file's folder that does not contain the site may be a vendor's, which the next release replaces. So no lock
    file is created there, but an existing one stays in use.
    """
    if not cluster.base_file:
        return beside(cluster.file)
    shared = beside(cluster.base_file.with_name("sites"))
    if cluster.file.is_relative_to(cluster.base_file.parent) or shared.path.exists():
        return shared
    return beside(cluster.file.with_name("sites"))


def beside(cluster_file: Path) -> StateFile:
    """Return the lock file of a cluster file: fra1.lock for fra1.yaml. The file need not exist."""
    return StateFile(ownership.beside(cluster_file, ".lock"), mode=0o644)
