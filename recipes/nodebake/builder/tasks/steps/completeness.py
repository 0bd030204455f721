"""Steps that compare what the cluster needs with what the build has obtained. They write nothing."""

from collections.abc import Mapping, Sequence
from functools import cache

from nodebake.builder.artifacts import layers
from nodebake.builder.checks import system_image
from nodebake.builder.checks.objects import controller_images, named_images
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched
from nodebake.builder.sources import records
from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks.steps.charts import Charts, controllers_of, images_of_charts
from nodebake.builder.tasks.steps.operating_system import built_os
from nodebake.builder.tasks.steps.step import ArchitectureStep, ClusterStep
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol import os_image


class ObjectsCheck(ClusterStep):
    """Checks the images of extraObjects and helmCharts."""

    def keys(self) -> Sequence[None]:
        return [None] if self.build.cluster.extra_objects or self.build.cluster.helm_charts else []

    def inputs(self, key: None) -> Mapping[str, object]:
        return Charts(self.build).inputs(key)

    def run(self, key: None) -> None:
        build = self.build
        cluster = build.cluster
        paths = [build.record("images", arch) for arch in cluster.node_architectures]
        images = [image for path in paths for image in records.read_images(path)]
        for warning in named_images.check(cluster, images, of_charts=images_of_charts(build)):
            build.host.progress.warn(warning)
        provided = named_images.provided_by(images)
        for warning in controller_images.incomplete(cluster, controllers_of(build), build.host.choices, provided):
            build.host.progress.warn(warning)


class SystemCheck(ArchitectureStep):
    """Checks kernelModules, units, and the shared libraries of the components' binaries."""

    def inputs(self, key: Arch) -> Mapping[str, object]:
        settings = dict.fromkeys(node.system for node in self.build.cluster.nodes if node.arch == key)
        return {"settings": [system for system in settings if system and (system.kernel_modules or system.units)]}

    def run(self, key: Arch) -> None:
        build = self.build
        programs = []
        for file in records.read_fetched(build.record("binaries", key)):
            if not (needed := _needed_libraries(file)):
                continue
            if load_components()[file.origin.component].install == "image":
                raise system_image.unusable(file, needed, "its container image", build.cluster)
            if build.cluster.has_os_image:
                programs.append(file)
            elif unusual := [name for name in needed if not system_image.GLIBC.fullmatch(name)]:
                text = f"{file.name} needs {', '.join(unusual)}. Install the libraries in the machines' Linux"
                build.host.progress.warn(BakeWarning(Kind.MISSING_PROGRAM, text, file.name))
        if build.cluster.has_os_image and (programs or self.inputs(key)["settings"]):
            self._check_image(key, programs)

    def _check_image(self, arch: Arch, programs: Sequence[Fetched]) -> None:
        build = self.build
        image = built_os(build, arch).files[os_image.IMAGE].path
        with (
            build.host.progress.step(f"check kernel modules, units and libraries ({arch})", 2, "steps") as advance,
            packages.unpacked(layers.TOOLS, "whole", native_arch() or arch, build.cluster, build.host) as tools,
            build.host.cache.temporary_folder() as root,
        ):
            Tools(tools, mtime=0).run("usr/bin/unsquashfs", "-force", "-dest", root, image, *system_image.PATHS)
            advance(1)
            system_image.check(build.cluster, arch, programs, root)
            advance(2)


@cache  # for each site
def _needed_libraries(program: Fetched) -> dict[str, set[str]]:
    return system_image.needed_libraries(program.path)
