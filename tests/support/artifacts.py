"""Small fake binaries, images and programs, from which tests build whole artifacts in milliseconds.

The payload of such an artifact is not a real image. Tests that mount an image build the sample cluster.
"""

from __future__ import annotations

import hashlib
import io
import struct
import tarfile
from datetime import UTC, datetime
from pathlib import Path

from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts import payload
from nodebake.builder.artifacts.payload import BuiltPayload
from nodebake.builder.credentials import store
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Arch, Cluster, Node
from nodebake.builder.model.files import Fetched, File, Image, Origin
from nodebake.protocol.generation import Generation, Lineage
from tests.support.image_archives import oci

NOW = datetime(2026, 11, 1, 12, 0, tzinfo=UTC)
MTIME = 1_790_000_000
PROGRAMS = (
    "kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubelet kubectl etcd etcdctl etcdutl containerd"
    " containerd-shim-runc-v2 ctr runc crictl flanneld"
)
ADDON_IMAGES = "local-path-provisioner metallb-controller metallb-speaker metrics-server traefik volume-helper"
DEBIAN_PROGRAMS = "chronyd conntrack ethtool haproxy ip keepalived nft python3.13 xtables-nft-multi"


class Parts:
    """Fake binaries, images and Debian programs for one architecture."""

    def __init__(self, folder: Path, arch: Arch = "amd64", *, addons: bool = False) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.arch = arch
        self.binaries = {
            "kubernetes": [self.binary(name) for name in PROGRAMS.split()],
            "kube-network-policies": [self.binary("netpol", "kube-network-policies")],
            "cni-plugins": [
                self.binary(name, "cni-plugins") for name in ("bridge", "host-local", "loopback", "portmap")
            ],
        }
        self.images = [
            self.image("pause", "nodebake.local/pause:3.10.2"),
            self.image("coredns", "nodebake.local/coredns:v1"),
            *(self.image(name, f"nodebake.local/{name}:v1") for name in ADDON_IMAGES.split() if addons),
        ]
        self.runtime = self._runtime()

    def fetched(self, name: str, data: bytes, component: str, version: str = "v1.2.3") -> Fetched:
        digest = hashlib.sha256(data).hexdigest()
        path = self.folder / digest
        path.write_bytes(data)
        return Fetched(name, path, digest, len(data), Origin(component, version, "release"))

    def binary(self, name: str, component: str = "kubernetes", machine: int | None = None) -> Fetched:
        number = machine or {"amd64": 62, "arm64": 183}[self.arch]
        head = b"\x7fELF\x02\x01\x01" + bytes(9) + b"\x02\x00" + number.to_bytes(2, "little")
        return self.fetched(name, head + name.encode() * 100, component)

    def image(self, name: str, reference: str | None, arch: str | None = None) -> Image:
        members = oci(reference or "", arch or self.arch)
        out = io.BytesIO()
        with tarfile.open(fileobj=out, mode="w") as tar:
            for path, data in members.items():
                info = tarfile.TarInfo(path)
                info.size = len(data)
                tar.addfile(info, io.BytesIO(data))
        return Image(name, reference or "", self.fetched(f"{name}.tar", out.getvalue(), name))

    def _runtime(self) -> dict[str, Path]:
        """Return Debian's programs: path in the payload -> file."""
        files = {f"bin/{name}": self.folder / "runtime" / name for name in DEBIAN_PROGRAMS.split()}
        files["lib/xtables/libxt_comment.so"] = self.folder / "runtime" / "libxt_comment.so"
        (self.folder / "runtime").mkdir(exist_ok=True)
        for name, path in files.items():
            path.write_bytes(self.binary(path.name).path.read_bytes())
            path.chmod(0o755 if name.startswith("bin/") else 0o644)
        return files

    def payload(self, cluster: Cluster, node: Node) -> list[File]:
        return payload.files(cluster, node.role, node.arch, self.binaries, self.images, self.runtime)

    @property
    def references(self) -> dict[str, str]:
        return {image.name: image.reference for image in self.images}


def secrets(folder: Path, cluster: Cluster) -> store.Secrets:
    return store.open(folder / f"{cluster.name}.secrets", cluster, now=NOW)


def fake_payload(folder: Path, cluster: Cluster, node: Node, parts: Parts) -> BuiltPayload:
    """Write a file that begins like a squashfs image, and changes with every file of the machine's payload."""
    release = payload.release_of(parts.payload(cluster, node))
    path = folder / "payloads" / f"{node.role}-{node.arch}.img"
    path.parent.mkdir(parents=True, exist_ok=True)
    data = struct.pack("<4sII", b"hsqs", 0, MTIME) + release.encode() * 300
    path.write_bytes(data)
    return BuiltPayload(path, len(data), hashlib.sha256(data).hexdigest(), release)


def node_files(cluster: Cluster, node: Node, parts: Parts, secrets: store.Secrets, built: BuiltPayload) -> list[File]:
    fetch = distribution.fetch(cluster, node, sha256=built.sha256, size=built.size)
    return nodes.node_files(
        cluster, node, secrets, built, fetch=fetch, image=parts.references, lineage=Lineage(Generation(7))
    )


def bake(folder: Path, cluster: Cluster, node: Node, parts: Parts, secrets: store.Secrets) -> tuple[Path, Path]:
    """Write a machine's artifact, and return the paths of its payload and its node tarball."""
    built = fake_payload(folder, cluster, node, parts)
    packed = nodes.pack(node_files(cluster, node, parts, secrets, built), mtime=MTIME)
    tarball = folder / "nodes" / f"{node.name}.tar"
    nodes.write(packed, tarball, secrets, mtime=MTIME, payload=built, full=node.media == "full")
    return built.path, tarball
