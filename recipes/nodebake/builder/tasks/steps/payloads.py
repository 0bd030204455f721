"""Steps that build payloads and their ISO. All machines of one role and architecture share a payload."""

import atexit
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import astuple
from functools import cached_property
from itertools import chain
from pathlib import Path

from nodebake.builder import addons
from nodebake.builder.artifacts import layers, manual, payload, sbom, seed, served_images
from nodebake.builder.checks import closure
from nodebake.builder.formats import targz
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched, File, Image, Origin
from nodebake.builder.render import overlays
from nodebake.builder.sources import records
from nodebake.builder.sources.debian import metadata, packages, runtime
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks import nodefiles
from nodebake.builder.tasks.nodefiles import built_payload
from nodebake.builder.tasks.steps.step import ClusterStep, PayloadKey, PayloadStep
from nodebake.builder.util import atomic
from nodebake.builder.util.hashing import sha256_of
from nodebake.protocol.updates.generation import Generation, Lineage


class Payloads(PayloadStep):
    def inputs(self, key: PayloadKey) -> Mapping[str, object]:
        build = self.build
        return {
            "overlays": layers.id_of(overlays.payload(build.cluster, key.role)),  # with the agent
            "manual": layers.id_of(manual.files()),
            "programs": payload.programs(build.cluster, key.role),
            "tools": Request.of(layers.TOOLS, "whole", native_arch() or key.arch).entry(build.host).claimed(),
            "cluster id": build.secrets.cluster_id,
            "has a server": build.cluster.payload_server is not None,
            "mtime": build.mtime,
        }

    def outputs(self, key: PayloadKey) -> Sequence[Path]:
        paths = self.build.paths
        return [paths.payload_record(*key), paths.payload_sbom(*key)]

    def deliverables(self, key: PayloadKey) -> Sequence[Path]:
        return [*self._server_files(key), self.build.paths.payload_sbom(*key)]

    def is_intact(self, key: PayloadKey) -> bool:
        if not all(records.is_intact(path, self.build.record_digests) for path in self.outputs(key)):
            return False
        cached = [blob.source for blob in self._blobs(key) if isinstance(blob.source, Path)]
        return all(path.exists() for path in (*cached, *self._server_files(key)))

    def _blobs(self, key: PayloadKey) -> Sequence[Blob]:
        return payload.read(self.build.paths.payload_record(*key), self.build.host.cache).blobs

    def _server_files(self, key: PayloadKey) -> dict[Path, Blob]:
        blobs = self._blobs(key) if self.build.cluster.payload_server else ()
        return {self.build.paths.served_blob(blob.part.digest): blob for blob in blobs}

    @cached_property
    def _tools(self) -> Path:
        """A folder with the unpacked mksquashfs and Python, which exists until the build ends."""
        stack = ExitStack()
        atexit.register(stack.close)
        arch = native_arch() or self.keys()[0].arch
        return stack.enter_context(packages.unpacked(layers.TOOLS, "whole", arch, self.build.cluster, self.build.host))

    def _served_images(self, own_arch: Arch) -> dict[Arch, list[Image]]:
        """Return the images that a control plane serves: all of its own architecture, and the operator's of others."""
        return {
            arch: [
                image
                for image in records.read_images(self.build.record("images", arch))
                if arch == own_arch or image.origin.source == "operator"
            ]
            for arch in self.build.cluster.node_architectures
        }

    def _debian_packages(
        self, arch: Arch, debs: Sequence[Fetched], copyrights: Mapping[str, bytes], images: Sequence[Image]
    ) -> list[metadata.Package]:
        """Return the metadata of the runtime's packages, and of the packages from which images were built."""
        build = self.build
        in_images = []
        for origin in (image.origin for image in images):
            if origin.source == "debian":
                locked = packages.obtain_alone([origin.component], arch, build.cluster, build.host)
                in_images += [deb for deb in locked if deb.origin == origin]
        return metadata.read([*debs, *in_images], build.host.cache, copyrights)

    def run(self, key: PayloadKey) -> None:
        build = self.build
        role, arch = key
        components: dict[str, list[Fetched]] = {}
        for file in records.read_fetched(build.record("binaries", arch)):
            components.setdefault(file.origin.component, []).append(file)
        archive, *debs = records.read_fetched(build.record("packages", self.name(key)))
        images = records.read_images(build.record("images", arch)) if role in ("control-plane", "worker") else []
        images = [image for image in images if addons.needs_image(role, image.name) and image.is_pinned]
        served = self._served_images(arch) if role == "control-plane" else {}
        carried = list(dict.fromkeys(chain(images, *served.values())))
        image_files, image_blobs = served_images.for_payload(images, served)
        debian = runtime.listing(archive)
        files = payload.files(build.cluster.payload_view, role, arch, components, layers.debian_id(archive))
        debian_packages = self._debian_packages(arch, debs, debian.copyrights, carried)
        document = sbom.payload(arch, files, components, carried, debian_packages)
        files += [*image_files, File(sbom.PATH, data=document.as_json(self.name(key)))]
        debian_files = [File(f"{overlays.CURRENT}/{name}", data=head) for name, head in debian.heads.items()]
        checked = self._check(key, [*files, *debian_files], images)

        tools = packages.obtain(layers.TOOLS, native_arch() or self.keys()[0].arch, build.cluster, build.host)
        packer = layers.Packer(build.host, tools, lambda: self._tools)
        blobs = [packer.debian(archive, arch)]
        blobs += [packer.layer(name, members) for name, members in payload.by_layer(files).items()]
        built = payload.BuiltPayload.of([*blobs, *image_blobs], payload.entry(blobs[0].part, blobs[1].part))

        sizes = [("Debian packages", "", "debian", len(debian_files), archive.size), *_sizes(files, carried)]
        record, sbom_path = self.outputs(key)
        atomic.write(sbom_path, document.as_json(self.name(key), built.release, build.mtime))
        containerd = served_images.containerd_bytes(image_files)
        payload.write_record(
            record, built, build.host.cache, closure=checked.as_record(), components=sizes, containerd=containerd
        )
        for path in (record, sbom_path):
            records.remember(path, build.record_digests)
        built_payload(build, role, arch)  # checks the blobs
        self._write_server_files(key)

    def _check(self, key: PayloadKey, files: Sequence[File], images: Sequence[Image]) -> closure.CheckedPayload:
        """Check all files of a payload. The result depends on the cluster, so cached layers are checked too."""
        build = self.build
        checked = closure.check_payload(targz.checked(files), build.cluster, *key, images)
        build.audit.payload(files, f"payload {key.role} {key.arch}")
        # Each machine is checked when it is built. Checking one now finds common errors before packing.
        example = next(node for node in build.cluster.nodes if (node.role, node.arch) == key)
        node_files = nodefiles.render(build, example, payload.NOT_BUILT, Lineage(Generation(0)), {})
        node_files += nodefiles.settings(build, *key)
        closure.check_machine(checked, build.cluster, example, node_files)
        build.audit.node_files(node_files, example)
        return checked

    def _write_server_files(self, key: PayloadKey) -> None:
        """Write a payload's blobs for the operator's server, and remove those that no payload has any more."""
        for path, blob in self._server_files(key).items():
            if not path.exists() or sha256_of(path) != blob.part.digest:
                with atomic.atomic_write(path, mode=0o644) as out:
                    blob.copy_to(out)
        needed = {path for other in filter(self.is_intact, self.keys()) for path in self._server_files(other)}
        for path in set(self.outputs(key)[0].parent.glob("[0-9a-f]" * 64)) - needed:
            path.unlink()


def _sizes(files: Sequence[File], images: Sequence[Image]) -> list[tuple[object, ...]]:
    """Return component, version, source, number of files and bytes for each origin, for `doit info`."""
    items: list[File | Fetched] = [*files, *{blob for image in images for blob in image.blobs}]
    sizes: dict[Origin, list[int]] = {}
    for item in items:
        sizes.setdefault(item.origin or Origin("configuration", "", "Nodebake"), []).append(item.size)
    return sorted((*astuple(origin), len(values), sum(values)) for origin, values in sizes.items())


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
        build = self.build
        blobs = [blob for role, arch in build.cluster.payloads for blob in built_payload(build, role, arch).blobs]
        seed.write_payloads(blobs, build.paths.volume, build.secrets, mtime=build.mtime)
