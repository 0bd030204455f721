"""Small fake binaries, images and programs, from which tests build whole artifacts in milliseconds.

The layers of such an artifact are not real images. Tests that mount a layer build the sample cluster.
"""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from nodebake.builder.artifacts import layers, payload, served_images
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.payload import BuiltPayload
from nodebake.builder.credentials import store
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Arch, Cluster, Node
from nodebake.builder.model.files import Fetched, File, Image, Origin
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.sources.cache import Cache
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.support.images.image_archives import oci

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

    def image(self, name: str, reference: str, origin: Origin | None = None) -> Image:
        members = oci(reference, self.arch)
        blobs = {path: self.fetched(name, data, name) for path, data in members.items() if path.startswith("blobs/")}
        [entry] = json.loads(members["index.json"])["manifests"]
        manifest = blobs.pop(f"blobs/{entry['digest'].replace(':', '/')}")
        manifest = replace(manifest, origin=origin or manifest.origin)
        descriptor = {"mediaType": entry["mediaType"], "digest": entry["digest"], "size": manifest.size}
        return Image(name, reference, (manifest, *blobs.values()), {self.arch: descriptor})

    def _runtime(self) -> dict[str, Path]:
        """Return Debian's programs: path in the payload -> file."""
        files = {f"bin/{name}": self.folder / "runtime" / name for name in DEBIAN_PROGRAMS.split()}
        files["lib/xtables/libxt_comment.so"] = self.folder / "runtime" / "libxt_comment.so"
        (self.folder / "runtime").mkdir(exist_ok=True)
        for name, path in files.items():
            path.write_bytes(self.binary(path.name).path.read_bytes())
            path.chmod(0o755 if name.startswith("bin/") else 0o644)
        return files

    def debian(self) -> list[File]:
        return [File(f"{CURRENT}/{name}", source=path, mode=0o755) for name, path in self.runtime.items()]

    def payload(self, cluster: Cluster, node: Node) -> list[File]:
        """Return the files of all layers, by their paths on the machine."""
        files = payload.files(cluster, node.role, node.arch, self.binaries, layers.id_of(self.debian()))
        image_files, _ = served_images.for_payload(self.images if node.runs_kubelet else (), {})
        return sorted([*files, *self.debian(), *image_files], key=lambda file: file.path)

    @property
    def references(self) -> dict[str, str]:
        return {image.name: image.reference for image in self.images}


def secrets(folder: Path, cluster: Cluster) -> store.Secrets:
    return store.open(folder / f"{cluster.name}.secrets", cluster, now=NOW)


def fake_payload(folder: Path, cluster: Cluster, node: Node, parts: Parts) -> BuiltPayload:
    """Write a file folder/payloads/DIGEST for each layer, which changes with every file of that layer."""
    debian = parts.debian()
    others = payload.by_layer(file for file in parts.payload(cluster, node) if file not in debian)
    (folder / "payloads").mkdir(parents=True, exist_ok=True)
    blobs = []
    for name, files in {"debian": debian, **others}.items():
        layer_id = layers.id_of(files)
        data = b"hsqs" + layer_id.encode() * 40
        path = folder / "payloads" / hashlib.sha256(data).hexdigest()
        path.write_bytes(data)
        blobs.append(Blob(Part(f"layers/{name}-{layer_id}.img", path.name, len(data)), path))
    return BuiltPayload.of(blobs, payload.entry(blobs[0].part, blobs[1].part))


def content_of(blob: Blob) -> bytes:
    if isinstance(blob.source, bytes):
        return blob.source
    with blob.source.open("rb") as file:
        file.seek(blob.offset)
        return file.read(blob.part.size)


def payload_of(folder: Path, role: str, arch: str = "amd64") -> BuiltPayload:
    """Return a payload of the cluster that has this build folder."""
    return payload.read(folder / "payloads" / f"{role}-{arch}.json", Cache(folder.parent / "downloads"))


def layer_files(folder: Path, role: str, arch: str = "amd64") -> dict[str, Path]:
    """Return name -> file for the layers of payload_of(). All tests share these files: never change one."""
    return {
        part.name.removeprefix("layers/").rpartition("-")[0]: Cache(folder.parent / "downloads").path(part.digest)
        for part in payload_of(folder, role, arch).payload.layers
    }


def all_node_files(
    cluster: Cluster, node: Node, secrets: store.Secrets, built: BuiltPayload, *, image: Mapping[str, str], **own: Any
) -> list[File]:
    """Return settings() and own_files() of a machine, sorted by path."""
    files = nodes.settings(cluster, node.role, image)
    files += nodes.own_files(cluster, node, secrets, built, image=image, **own)
    return sorted(files, key=lambda file: file.path)


def node_files(cluster: Cluster, node: Node, parts: Parts, secrets: store.Secrets, built: BuiltPayload) -> list[File]:
    fetch = distribution.fetch(cluster, node, size=built.size)
    return all_node_files(
        cluster, node, secrets, built, fetch=fetch, image=parts.references, lineage=Lineage(Generation(7))
    )


def bake(folder: Path, cluster: Cluster, node: Node, parts: Parts, secrets: store.Secrets) -> tuple[BuiltPayload, Path]:
    """Write a machine's artifact, and return its payload and the path of its node tarball."""
    built = fake_payload(folder, cluster, node, parts)
    packed = nodes.pack(node_files(cluster, node, parts, secrets, built), mtime=MTIME)
    tarball = folder / "nodes" / f"{node.name}.tar"
    nodes.write(packed, tarball, secrets, payload=built, full=node.media == "full")
    return built, tarball
