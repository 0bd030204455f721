"""Steps that build payloads and their ISO. All machines of one role and architecture share a payload."""

from __future__ import annotations

import atexit
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from itertools import chain
from pathlib import Path

from nodebake.builder import addons
from nodebake.builder.artifacts import payload, sbom, seed, served_images
from nodebake.builder.checks import closure
from nodebake.builder.credentials import store
from nodebake.builder.formats import squashfs
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched, Image
from nodebake.builder.render import overlays
from nodebake.builder.sources import records
from nodebake.builder.sources.debian import metadata, packages, runtime
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks import nodefiles
from nodebake.builder.tasks.fingerprint import digest_of_files
from nodebake.builder.tasks.nodefiles import built_payload
from nodebake.builder.tasks.outline import outline
from nodebake.builder.tasks.steps.step import ClusterStep, PayloadKey, PayloadStep
from nodebake.builder.util import atomic
from nodebake.builder.util.installation import PACKAGE
from nodebake.protocol.generation import Generation, Lineage

TOOLS = (squashfs.PACKAGE, runtime.PYTHON)


class Payloads(PayloadStep):
    def inputs(self, key: PayloadKey) -> Mapping[str, object]:
        build = self.build
        return {
            "overlays": payload.release_of(overlays.payload(build.cluster, key.role)),  # with the agent
            "runbook": digest_of_files(overlays.RUNBOOK.glob("*.md"), overlays.RUNBOOK),
            "programs": payload.programs(build.cluster, key.role),
            "tools": Request.of(TOOLS, "whole", native_arch() or key.arch).entry(build.host).claimed(),
            "cluster id": build.secrets.cluster_id,
            "mtime": build.mtime,
        }

    def outputs(self, key: PayloadKey) -> Sequence[Path]:
        paths = self.build.paths
        return [paths.payload_record(*key), paths.payload(*key), paths.payload_sbom(*key)]

    def deliverables(self, key: PayloadKey) -> Sequence[Path]:
        return [self.build.paths.payload(*key), self.build.paths.payload_sbom(*key)]

    def is_intact(self, key: PayloadKey) -> bool:
        return records.is_intact(self.build.paths.payload_record(*key), self.build.record_digests)

    @cached_property
    def _tools(self) -> Path:
        """A folder with the unpacked mksquashfs and Python, which exists until the build ends."""
        stack = ExitStack()
        atexit.register(stack.close)
        arch = native_arch() or self.keys()[0].arch
        return stack.enter_context(packages.unpacked(TOOLS, "whole", arch, self.build.cluster, self.build.host))

    def _served_images(self, own_arch: Arch) -> dict[Arch, list[Image]]:
        """Return the images that a control plane serves: all of its own architecture, and the operator's of others."""
        return {
            arch: [
                image
                for image in records.read_images(self.build.record("images", arch))
                if arch == own_arch or image.archive.origin.source == "operator"
            ]
            for arch in self.build.cluster.node_architectures
        }

    def _debian_packages(
        self, arch: Arch, debs: Sequence[Fetched], runtime_files: Mapping[str, Path], images: Sequence[Image]
    ) -> list[metadata.Package]:
        """Return the metadata of the runtime's packages, and of the packages from which images were built."""
        build = self.build
        copyrights = {deb.origin.component: runtime_files[f"licenses/{deb.origin.component}"] for deb in debs}
        in_images = []
        for origin in (image.archive.origin for image in images):
            if origin.source == "debian":
                locked = packages.obtain_alone([origin.component], arch, build.cluster, build.host)
                in_images += [deb for deb in locked if deb.origin == origin]
        return metadata.read([*debs, *in_images], build.host.cache, copyrights)

    def run(self, key: PayloadKey) -> None:
        build = self.build
        role, arch = key
        cluster = build.cluster
        paths = build.paths
        components: dict[str, list[Fetched]] = {}
        for file in records.read_fetched(build.record("binaries", arch)):
            components.setdefault(file.origin.component, []).append(file)
        archive, *debs = records.read_fetched(build.record("packages", self.name(key)))
        images = records.read_images(build.record("images", arch))
        images = [image for image in images if addons.needs_image(role, image.name) and not image.pools]
        served = self._served_images(arch) if role == "control-plane" else {}
        title = payload.title(cluster, role, arch)
        with build.host.cache.temporary_folder() as folder:
            programs = runtime.extract(archive.path, folder / "programs")
            agent = {str(path.relative_to(PACKAGE.parent)): path for path in overlays.agent_modules()}
            programs |= runtime.compile_modules(agent, folder / "agent", self._tools)
            files = payload.files(cluster.payload_view, role, arch, components, images, programs)
            if served:
                files += served_images.files(served, files)
            release = payload.release_of(files)
            carried = list(dict.fromkeys(chain(images, *served.values())))
            debian = self._debian_packages(arch, debs, programs, carried)
            sbom_file = sbom.payload(
                self.name(key), release, arch, files, components, carried, debian, mtime=build.mtime
            )
            files.append(sbom_file)
            checked_payload = closure.check_payload(files, cluster, role, arch, images)
            build.audit.payload(files, f"payload {role} {arch}")
            # Each machine is checked when it is built. Checking one now finds common errors before packing.
            example = next(node for node in cluster.nodes if (node.role, node.arch) == key)
            not_built = payload.BuiltPayload(paths.payload(*key), 0, "0" * 64, release)
            node_files = nodefiles.render(build, example, not_built, Lineage(Generation(0)), {})
            node_files += nodefiles.settings(build, role, arch)
            closure.check_machine(checked_payload, cluster, example, node_files)
            build.audit.node_files(node_files, example)
            runtime.relocate(programs, f"{payload.INSTALL_FOLDER}/{release}", arch)
            payload.write(
                files,
                paths.payload(*key),
                self._tools,
                release=release,
                title=title,
                mtime=build.mtime,
                progress=build.host.progress,
                record_extras={"closure": checked_payload.as_record(), "outline": outline(cluster, role)},
            )
        atomic.write(paths.payload_sbom(*key), sbom_file.data or b"")
        for path in self.outputs(key):
            records.remember(path, build.record_digests)


class Volume(ClusterStep):
    """Writes an ISO with all payloads, which machines with thin media share."""

    parallel = True

    def keys(self) -> Sequence[None]:
        return [None] if any(node.media == "thin" for node in self.build.cluster.nodes) else []

    def name(self, key: None) -> str:
        return "payloads"

    def inputs(self, key: None) -> Mapping[str, object]:
        return {"signing key": self.build.secrets.cluster_id}

    def outputs(self, key: None) -> Sequence[Path]:
        return [self.build.paths.volume]

    def deliverables(self, key: None) -> Sequence[Path]:
        return self.outputs(key)

    def run(self, key: None) -> None:
        payloads = self.build.cluster.payloads
        images = {f"{role}-{arch}": built_payload(self.build, role, arch).path for role, arch in payloads}
        sign = partial(store.sign, self.build.secrets)
        seed.write_payloads(images, self.build.paths.volume, sign=sign, mtime=self.build.mtime)
