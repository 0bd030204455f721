"""Steps that build the artifacts of a single machine."""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from pathlib import Path

from nodebake.builder.artifacts import node, seed
from nodebake.builder.clusterfile import locations
from nodebake.builder.model import sizing
from nodebake.builder.model.cluster import Node
from nodebake.builder.site import disk_space, history, inputs
from nodebake.builder.tasks.nodefiles import NodeFiles
from nodebake.builder.tasks.steps.boot_media import boot_files
from nodebake.builder.tasks.steps.step import MachineStep
from nodebake.builder.util.errors import BakeError


class Seeds(MachineStep):
    """Builds a machine's tarball and its seed ISO."""

    def inputs(self, key: Node) -> Mapping[str, object]:
        build = self.build
        token = build.secrets.tokens.get(key.name)
        return {
            "node": key,
            "common": inputs.common_node_files(build),
            "settings": inputs.settings(build, key.role),
            "generation": history.lineage(build, key).generation,
            "cluster id": build.secrets.cluster_id,
            "shared keys": build.secrets.keys,
            "life": build.secrets.life(key.name),
            "token": token.id if token else None,
            "registry passwords": inputs.registry_passwords(build) if key.runs_kubelet else (),
            "download spread": sizing.spread_count(len(build.cluster.fetching)) if key.media == "thin" else 0,
            "installer": inputs.installer(build),
            "mtime": build.mtime,
        }

    @cached_property
    def files(self) -> NodeFiles:
        return NodeFiles(self.build)

    def outputs(self, key: Node) -> Sequence[Path]:
        return [self.build.paths.seed(key), self.build.paths.tarball(key)]

    def deliverables(self, key: Node) -> Sequence[Path]:
        # The tarball has the secrets in plain text that a passphrase protects in the ISO.
        return [self.build.paths.seed(key)] if self.build.cluster.needs_passphrase(key) else self.outputs(key)

    def _disk_gib(self, key: Node) -> int:
        """Return the size that the boot disk needs. Raise BakeError if the installer's rule excludes such a disk."""
        disk_gib = disk_space.need(self.build, key).disk
        if key.install_disk and key.install_disk.max_size and key.install_disk.max_size < disk_gib << 30:
            document = locations.parse(self.build.cluster.file)
            raise BakeError(
                f"cannot install {key.name} on a disk up to maxSize: its images and their updates need {disk_gib} GiB",
                where=document.place_for(key.name, "operatingSystem", "installDisk", "maxSize"),
                remedy="raise maxSize, or limit large images to the pools that need them",
            )
        return disk_gib

    def run(self, key: Node) -> None:
        build = self.build
        paths = self.build.paths
        packed = self.files.packed(key)
        boot = boot_files(build, key.arch) if build.cluster.has_os_image else None
        boot_parts = boot.parts if boot else ()
        documents = seed.documents(
            build.cluster, key, build.secrets, sha256=packed.sha256, boot=boot_parts, disk_gib=self._disk_gib(key)
        )
        build.audit.seed(documents, key)
        payload = self.files.payload_of(key)
        full = key.media == "full"
        contents = {**documents, **boot.contents} if boot and full else documents
        with ThreadPoolExecutor() as hashers:  # for handover.checksums()
            if build.cluster.needs_passphrase(key):
                node.write(packed, paths.tarball(key), build.secrets, payload=payload, full=full)
                thin = node.read(paths.tarball(key), build.secrets).thin()
                files = {**contents, **seed.encrypted_files(key, build.secrets, thin, payload.blobs if full else ())}
                seed.write_iso(files, paths.seed(key), label=seed.LABEL, mtime=build.mtime, hashers=hashers)
            else:
                tarball = node.write(
                    packed, paths.tarball(key), build.secrets, payload=payload, full=full, hashers=hashers
                )
                seed.write(contents, tarball, paths.seed(key), mtime=build.mtime, hashers=hashers)
