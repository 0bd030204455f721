"""Data types for files on a machine, and for their origins."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

# Users on the machine: name -> uid, which is also the gid. The ids are fixed because tarballs contain them.
# systemd-sysusers creates the users, and first boot stops if an id is already taken. Debian's adduser assigns ids from
# 100 upwards and systemd-sysusers from 999 downwards, so 800 to 899 are unlikely to be in use.
USERS: dict[str, int] = {
    "root": 0,
    "etcd": 801,
    "kube-apiserver": 802,
    "kube-controller-manager": 803,
    "kube-scheduler": 804,
    "nodebake": 805,
    "api-balancer": 806,
    "nodebake-time": 807,
    "nodebake-content": 808,
    "nodebake-metrics": 809,
}


@dataclass(frozen=True, slots=True)
class Origin:
    """The source of a file, for the manifest and the report."""

    component: str
    version: str
    source: str  # "release", "modules (go1.27.5)", "debian", "operator"


# The origin of node files whose content the operator has chosen. They may refer to anything on the machine.
FROM_CLUSTER_FILE = Origin("cluster file", "", "operator")


@dataclass(frozen=True, slots=True)
class File:
    """A file or symbolic link on the machine. Exactly one of data, source and link is set.

    Attributes:
        path: Absolute path on the machine.
        data: The content.
        source: A file on the build host with the content. It is streamed, and never read into memory as a whole.
        link: Target of a symbolic link.
        mode: The permission bits.
        owner: A key of USERS. The group has the same name.
        sha256: Expected digest (hex) of the content, checked while the file is packed. None if it is unknown.
        origin: Where the file came from.
        is_setting: True for a node file that a rollback restores. Other node files belong to the identity.
    """

    path: str
    data: bytes | None = None
    source: Path | None = None
    link: str | None = None
    mode: int = 0o644
    owner: str = "root"
    sha256: str | None = None
    origin: Origin | None = None
    is_setting: bool = field(default=False, compare=False)

    @property
    def size(self) -> int:
        """Bytes of the content."""
        return self.source.stat().st_size if self.source else len(self.data or b"")


@dataclass(frozen=True, slots=True)
class Fetched:
    """A verified file in the content-addressed cache: a binary, a blob of an image or a Debian package."""

    name: str  # "kube-apiserver", "haproxy_3.0.11-1_amd64.deb"
    path: Path
    sha256: str
    size: int  # bytes
    origin: Origin


@dataclass(frozen=True, slots=True)
class Image:
    """A container image or another OCI artifact in the payload.

    Attributes:
        name: "pause", "coredns", or the operator's reference.
        reference: The name that pods use, such as "nodebake.local/coredns:v1.14.6".
        blobs: The manifest or index that containerd gets, and then all other blobs, each once.
        platforms: Architecture -> OCI descriptor of its manifest. Empty for an artifact.
        pools: If not empty, no node has the image in advance, and only the nodes of these pools may pull it.
        compressed: Copies with gzip of the uncompressed layers, each named after the layer's SHA-256 (hex).
        digest: For a pulled workload image, "sha256:<hex>" of upstream's index or manifest. It is among the blobs.
        is_artifact: True for a chart, a signature or other data. Control planes serve it, and no node imports it.
        is_public: Control planes serve it to anybody.
    """

    name: str
    reference: str
    blobs: tuple[Fetched, ...]
    platforms: Mapping[str, Mapping[str, Any]] = field(hash=False)
    pools: tuple[str, ...] = ()
    compressed: tuple[Fetched, ...] = ()
    digest: str = ""
    is_artifact: bool = False
    is_public: bool = False

    @property
    def manifest(self) -> Fetched:
        """The manifest or index, whose digest identifies the image."""
        return self.blobs[0]

    @property
    def origin(self) -> Origin:
        return self.manifest.origin

    @property
    def is_pinned(self) -> bool:
        """True if nodes keep the image in containerd from their first boot."""
        return not self.pools and not self.is_artifact


class NamedImage(NamedTuple):
    """An image that a Kubernetes object names.

    Attributes:
        name: The full name, as containerd looks for it.
        place: The object and its field, such as "Job.batch shop/setup: containers.image".
        is_guess: False for a container or volume of Kubernetes' own kinds. Other texts only look like an image.
        exemption: The key of the cluster file that leaves the image out of the artifacts, or "".
    """

    name: str
    place: str
    is_guess: bool
    exemption: str = ""

    @property
    def note(self) -> str:
        if self.exemption:
            return f"left out by {self.exemption}"
        return "guess" if self.is_guess else "required"


@lru_cache(maxsize=256)  # all machines have the same paths
def folders_of(path: str) -> tuple[str, ...]:
    """Return the directories that contain a path on a machine, outermost first, without the root directory."""
    folders = []
    while path := path.rpartition("/")[0]:
        folders.append(path)
    return tuple(reversed(folders))
