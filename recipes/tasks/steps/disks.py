"""Steps that build disk images: a Debian that boots, with a machine's seed on the same disk."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from recipes.artifacts import base_image, disk, sbom
from recipes.artifacts.disk import Layout
from recipes.model.cluster import Arch, BaseImage, Node
from recipes.sources import records
from recipes.tasks.context import Build
from recipes.tasks.fingerprint import stamp
from recipes.tasks.steps.step import ArchitectureStep, MachineStep
from recipes.util import atomic
from recipes.util.errors import BakeError
from recipes.util.hashing import sha256_of


class Bases(ArchitectureStep):
    """Builds or downloads the base disk, on which all disk images of an architecture are based."""

    def inputs(self, key: Arch) -> Mapping[str, object]:
        cluster = self.build.cluster
        if (image := cluster.base_image(key)) is None:
            return {"mirror": cluster.debian_mirror, "versions": cluster.packages, "mtime": self.build.mtime}
        return {"image": image, "file": None if _is_url(image) else stamp(Path(image.location))}

    def outputs(self, key: Arch) -> Sequence[Path]:
        paths = self.build.paths
        built = [] if self.build.cluster.base_image(key) else [paths.base(key), paths.base_sbom(key)]
        return [paths.record("bases", key), *built]

    def is_intact(self, key: Arch) -> bool:
        return records.is_complete(self.build.paths.record("bases", key), self.build.record_digests)

    def check(self, nodes: Sequence[Node]) -> None:
        """Raise BakeError if the build host lacks a program that the disks of these machines need."""
        for arch in sorted({node.arch for node in nodes}):
            if self.build.cluster.base_image(arch) is None and not self.build.paths.base(arch).exists():
                base_image.check(arch)

    def run(self, key: Arch) -> None:
        build = self.build
        paths = self.build.paths
        if (image := build.cluster.base_image(key)) is not None:
            disk = base_image.fetched(image, build.host)
        else:
            disk = base_image.make(build.cluster, key, paths.base(key), build.host, mtime=build.mtime)
            packages = base_image.packages_in(build.cluster, key, build.host)
            components = sbom.system(f"debian-{key}", disk.sha256[:16], key, packages, mtime=build.mtime)
            atomic.write(paths.base_sbom(key), components)
        records.write(paths.record("bases", key), [disk], build.record_digests)


class Disks(MachineStep):
    parallel = False

    def outputs(self, key: Node) -> Sequence[Path]:
        return [self.build.paths.disk(key)]

    def run(self, key: Node) -> None:
        disk_layout = layout(self.build, key)
        with self.build.host.progress.step(f"disk image of {key.name}", disk_layout.size, "bytes") as advance:
            disk.write(disk_layout, self.build.paths.disk(key), advance)


def layout(build: Build, node: Node, seed: Path | None = None) -> Layout:
    """Return the layout of a machine's disk.

    Args:
        seed: Another copy of the machine's seed, to compare a disk image with.
    """
    [base] = records.read_fetched(build.record("bases", node.arch))
    image = build.cluster.base_image(node.arch)
    if sha256_of(base.path) != base.sha256:
        command = f"doit base:{node.arch}"
        remedy = f"run {command}" if image and not _is_url(image) else f"delete this file, then run {command}"
        raise BakeError("cannot use this base disk: it has changed since it was built", where=base.path, remedy=remedy)
    owner = f"{build.secrets.cluster_id}/{node.name}"
    return disk.layout(base.path, seed or build.paths.seed(node), node.arch, owner, renew=image is None)


def _is_url(image: BaseImage) -> bool:
    return image.location.startswith("http")
