"""The step that obtains the operating system image."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from nodebake.builder.artifacts import sbom
from nodebake.builder.artifacts.operating_system import image
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.model.cluster import Arch, Node
from nodebake.builder.site.context import Build
from nodebake.builder.sources import records
from nodebake.builder.sources.debian import metadata
from nodebake.builder.tasks.steps.step import ArchitectureStep
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError


class OperatingSystems(ArchitectureStep):
    """Obtains the image of each architecture."""

    def keys(self) -> Sequence[Arch]:
        return super().keys() if self.build.cluster.has_os_image else []

    def keys_for(self, consumer: Any) -> Sequence[Arch]:
        # The generation covers the images of all architectures.
        if not self.build.cluster.has_os_image or isinstance(consumer, Node):
            return self.keys()
        return super().keys_for(consumer)

    def inputs(self, key: Arch) -> Mapping[str, object]:
        cluster = self.build.cluster
        return {
            "definition": image.definition_digest(cluster, key),
            "packages": [*cluster.extra_packages, *map(str, cluster.local_packages)],
            "modules": cluster.kernel_modules(key),
            "versions": [request.entry(self.build.host).claimed() for request in image.debian_requests(cluster, key)],
            "mtime": self.build.mtime,
        }

    def outputs(self, key: Arch) -> Sequence[Path]:
        return [self.build.paths.record("os", key), self.build.paths.os_sbom(key)]

    def deliverables(self, key: Arch) -> Sequence[Path]:
        return [self.build.paths.os_sbom(key)]

    def is_intact(self, key: Arch) -> bool:
        paths = self.build.paths
        digests = self.build.record_digests
        return records.is_complete(paths.record("os", key), digests) and records.is_intact(paths.os_sbom(key), digests)

    def run(self, key: Arch) -> None:
        build = self.build
        system = image.obtain(build.cluster, key, build.host)
        title = f"os-{key}"
        packages = metadata.read(system.packages, build.host.cache)
        atomic.write(build.paths.os_sbom(key), sbom.system(title, system.version, key, packages, mtime=build.mtime))
        records.write(build.paths.record("os", key), system.as_record(), build.record_digests)
        records.remember(build.paths.os_sbom(key), build.record_digests)


def built_os(build: Build, arch: Arch) -> OsImage:
    """Return the image that the step has obtained.

    Raises:
        BakeError: Its record or one of its files has changed since.
    """
    system = OsImage.from_record(records.read_fetched(build.record("os", arch)))
    for file in system.files.values():
        if build.host.cache.find(file.sha256) is None:
            raise BakeError(
                f"cannot use {file.name}: its copy in the cache is damaged", where=file.path, remedy="run doit again"
            )
    return system
