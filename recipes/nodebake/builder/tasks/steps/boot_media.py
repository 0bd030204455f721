"""The step that writes the media from which machines with thin seeds start."""

from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from nodebake.builder.artifacts.operating_system import media
from nodebake.builder.artifacts.operating_system.media import BootFiles
from nodebake.builder.model.cluster import Arch
from nodebake.builder.site import inputs
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.steps.operating_system import built_os
from nodebake.builder.tasks.steps.step import ArchitectureStep
from nodebake.builder.util import atomic


class BootMedia(ArchitectureStep):
    """Writes boot.iso, and the iPXE script that starts it over the network."""

    parallel = True
    uses_lock = False

    def keys(self) -> Sequence[Arch]:
        cluster = self.build.cluster
        return sorted({node.arch for node in cluster.nodes if node.media == "thin"}) if cluster.has_os_image else []

    def inputs(self, key: Arch) -> Mapping[str, object]:
        return {"installer": inputs.installer(self.build)}

    def outputs(self, key: Arch) -> Sequence[Path]:
        return [self.build.paths.boot_iso(key), self.build.paths.ipxe_script(key)]

    def deliverables(self, key: Arch) -> Sequence[Path]:
        return self.outputs(key)

    def run(self, key: Arch) -> None:
        boot_files(self.build, key).write_iso(self.build.paths.boot_iso(key))
        atomic.write(self.build.paths.ipxe_script(key), media.IPXE_SCRIPT)


@cache  # thousands of seeds name the same files
def boot_files(build: Build, arch: Arch) -> BootFiles:
    return BootFiles.from_image(built_os(build, arch))
