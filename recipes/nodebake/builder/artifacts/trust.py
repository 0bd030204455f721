"""Build the files that make an operating system accept only installation media of this cluster.

They are the cluster's public signing key, a program that checks a seed before cloud-init reads it, and settings
that make cloud-init ignore unchecked seeds. Install them in the OS image. They must not come with the media, because
forged media could then bring a key of their own.
"""

from pathlib import Path

from nodebake.builder.credentials.store import Secrets
from nodebake.builder.formats import targz
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.util.installation import PACKAGE

FOLDER = "/etc/nodebake-trust"
_PACKAGE = "/usr/local/lib/nodebake-trust/nodebake"  # beside check-seed
_PROTOCOL = ("artifacts/archive", "errors", "exit_codes", "artifacts/manifest", "artifacts/media")
MODULES = ("installer/trusted_seed.py", *(f"protocol/{name}.py" for name in _PROTOCOL))


def files(cluster: Cluster, secrets: Secrets) -> list[File]:
    return [
        *overlays.render(overlays.OVERLAYS / overlays.TRUST, {}),
        *(File(f"{_PACKAGE}/{name}", data=(PACKAGE / name).read_bytes()) for name in MODULES),
        File(f"{FOLDER}/{cluster.name}.pub", data=secrets.signing.public_pem),
    ]


def write(cluster: Cluster, secrets: Secrets, target: Path, *, mtime: int) -> None:
    """Write the tarball to unpack in the root directory of an OS image. The same cluster always gives the same bytes.

    Args:
        mtime: Seconds since 1970.
    """
    targz.write(files(cluster, secrets), target, mtime=mtime)
