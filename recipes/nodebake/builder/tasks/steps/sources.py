"""Steps that obtain components: binaries, Debian packages and container images."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched, Image
from nodebake.builder.render import overlays
from nodebake.builder.site.fingerprint import digest_of_files
from nodebake.builder.site.inputs import image_stamps
from nodebake.builder.sources import binaries, definitions, images, records, replaced_layers
from nodebake.builder.sources.components import load_components, used_components, versions_of
from nodebake.builder.sources.debian import packages, runtime
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.tasks.steps.charts import images_of_charts
from nodebake.builder.tasks.steps.step import ArchitectureStep, PayloadKey, PayloadStep
from nodebake.builder.util.installation import PACKAGE
from nodebake.protocol.images.image_names import containerd_names


class Binaries(ArchitectureStep):
    """Downloads or builds the components."""

    def inputs(self, key: Arch) -> Mapping[str, object]:
        modules = [path for path in (PACKAGE / "builder/sources/modules").rglob("*") if path.is_file()]
        return {
            "modules": digest_of_files(modules, PACKAGE),
            "versions": versions_of(self.build.cluster),
            "source": self.build.host.source,
        }

    def outputs(self, key: Arch) -> Sequence[Path]:
        return [self.build.paths.record("binaries", key)]

    def is_intact(self, key: Arch) -> bool:
        return records.is_complete(self.build.paths.record("binaries", key), self.build.record_digests)

    def run(self, key: Arch) -> None:
        records.write(self.build.paths.record("binaries", key), self.obtain(key), self.build.record_digests)

    def obtain(self, key: Arch) -> list[Fetched]:
        host = self.build.host
        components = used_components(self.build.cluster).values()
        with ExitStack() as stack:
            binaries_by_component = binaries.obtain_all(
                components,
                key,
                host,
                headers=lambda: stack.enter_context(packages.seccomp_headers(key, host, self.build.cluster)),
                pending=[arch for arch in self.keys() if not host.choices.get("components", f"kubernetes/{arch}")],
            )
        files = [file for component_files in binaries_by_component.values() for file in component_files]
        for component in components:
            if component.definitions:
                released = binaries_by_component[component.name][0].origin.source == "release"
                files.append(definitions.obtain(component, host, released=released))
        return files


class Packages(PayloadStep):
    """Takes Debian's programs, and the libraries that they need, out of their packages."""

    def inputs(self, key: PayloadKey) -> Mapping[str, object]:
        cluster = self.build.cluster
        names = overlays.packages(cluster, key.role)
        return {"packages": names, "versions": Request.of(names, "whole", key.arch).entry(self.build.host).claimed()}

    def outputs(self, key: PayloadKey) -> Sequence[Path]:
        return [self.build.paths.record("packages", self.name(key))]

    def is_intact(self, key: PayloadKey) -> bool:
        return records.is_complete(self.build.paths.record("packages", self.name(key)), self.build.record_digests)

    def run(self, key: PayloadKey) -> None:
        cluster = self.build.cluster
        host = self.build.host
        files = runtime.obtain(overlays.packages(cluster, key.role), key.arch, cluster, host)
        records.write(self.build.paths.record("packages", self.name(key)), files, self.build.record_digests)


class Images(ArchitectureStep):
    """Builds or downloads the container images."""

    def inputs(self, key: Arch) -> Mapping[str, object]:
        requests = images.debian_requests(self.build.cluster, key)
        return {
            "images": self.build.cluster.images,
            "names": [folder.name for _, folder in self.build.cluster.image_folders],
            "names of archives": [origin.name for _, origin in self.build.cluster.image_origins],
            "pause": versions_of(self.build.cluster)["pause"],
            "versions": [request.entry(self.build.host).claimed() for request in requests],
            "hosts": sorted(self.build.host.named_hosts) if self.build.cluster.helm_charts else [],
            "pools": self.build.cluster.image_pools,
            "public": self.build.cluster.public_images,
            "keys": self.build.cluster.image_keys,
            "architectures": self.build.cluster.node_architectures,
            "pool architectures": [
                self.build.cluster.architectures_of(pools) for _, pools in self.build.cluster.image_pools
            ],
            "files": image_stamps(self.build.cluster),
            "source": self.build.host.source,
            "charts": bool(self.build.cluster.helm_charts),  # doit does not notice that a task has lost a dependency
        }

    def keys_for(self, consumer: Any) -> Sequence[Arch]:
        if isinstance(consumer, PayloadKey) and consumer.role == "control-plane":  # it serves images to all nodes
            return self.build.cluster.node_architectures
        return super().keys_for(consumer)

    def outputs(self, key: Arch) -> Sequence[Path]:
        return [self.build.paths.record("images", key)]

    def is_intact(self, key: Arch) -> bool:
        paths = {arch: self.build.paths.record("images", arch) for arch in self.keys()}
        complete = [arch for arch in paths if records.is_complete(paths[arch], self.build.record_digests)]
        if key not in complete:
            return False
        names: set[str] = set()
        for arch in complete:
            for image in records.read_images(paths[arch]):
                is_listed = image.name in self.build.cluster.images or not image.digest  # a reference, or an archive
                if arch == key or is_listed:
                    names.update(containerd_names(image.reference))
        named = [image for release in images_of_charts(self.build).values() for image in release]
        wanted = {image.name for image in named if image.is_guess and not image.exemption}
        # A guess that could not be pulled is tried again, until the operator accepts that it is missing.
        return all(f"possible-image:{name}" in self.build.cluster.acknowledged_warnings for name in wanted - names)

    def run(self, key: Arch) -> None:
        host = self.build.host
        binaries = records.read_fetched(self.build.record("binaries", key))
        names = {name for entry in load_components().values() if entry.install == "image" for name in entry.files}
        programs = [file for file in binaries if file.name in names]
        obtained = images.obtain(self.build.cluster, key, host, programs, images_of_charts(self.build))
        records.write(self.build.paths.record("images", key), obtained, self.build.record_digests)
        replaced_layers.note(host.cache, self.build.cluster.name, self._recorded())

    def _recorded(self) -> list[Image]:
        """Return the images in the intact records of all architectures."""
        paths = [self.build.paths.record("images", arch) for arch in self.keys()]
        intact = [path for path in paths if records.is_intact(path, self.build.record_digests)]
        return [image for path in intact for image in records.read_images(path)]
