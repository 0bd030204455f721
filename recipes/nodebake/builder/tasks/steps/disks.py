"""The step that builds disk images."""

from collections.abc import Sequence
from pathlib import Path

from nodebake.builder.artifacts import disk, seed
from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.clusterfile import locations
from nodebake.builder.credentials import pki
from nodebake.builder.model.cluster import Node
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks.steps.operating_system import built_os
from nodebake.builder.tasks.steps.step import MachineStep
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.errors import BakeError, reported_for
from nodebake.protocol import os_image
from nodebake.protocol.artifacts.manifest import ManifestKind
from nodebake.protocol.artifacts.media import check_archive
from nodebake.protocol.machine.netplan import AUTOMATIC_CARD


class Disks(MachineStep):
    parallel = False
    uses_lock = True

    def outputs(self, key: Node) -> Sequence[Path]:
        return [self.build.paths.disk(key)]

    def deliverables(self, key: Node) -> Sequence[Path]:
        return self.outputs(key)

    def check(self, nodes: Sequence[Node]) -> None:
        """Raise BakeError if the disk images of these machines cannot be what the cluster file asks for."""
        cluster = self.build.cluster
        document = locations.parse(cluster.file)
        if not cluster.has_os_image:
            raise BakeError(
                "cannot build disk images: the cluster has operatingSystem.type: none",
                where=document.place("operatingSystem", "type"),
                remedy="remove that key, or install your own Linux and attach the machine's ISO",
            )
        if cluster.disk_encryption:
            raise BakeError(
                "cannot build disk images: operatingSystem.diskEncryption needs the machine's own TPM",
                where=document.place("operatingSystem", "diskEncryption"),
                remedy=f"install the machine from its ISO: doit node:{nodes[0].name}",
            )
        for node in nodes:
            if node.install_disk and node.install_disk.mirror:
                raise BakeError(
                    f"cannot build disk images: operatingSystem.installDisk.mirror gives {node.name} two disks",
                    where=document.place_for(node.name, "operatingSystem", "installDisk", "mirror"),
                    remedy=f"install the machine from its ISO: doit node:{node.name}",
                )
            if node.media == "thin" and any(link.name == AUTOMATIC_CARD for link in node.network.links):
                raise BakeError(
                    f"cannot build disk images: {node.name} has thin media, and names no interface for the download",
                    where=document.place_for(node.name),
                    remedy="set machineNetwork.interface or mac. Or install this machine from its ISO",
                )
            if cluster.needs_passphrase(node):
                raise BakeError(
                    f"cannot build disk images: media.isoPassphrase cannot protect the image of {node.name}",
                    where=document.place("media", "isoPassphrase"),
                    remedy="install this machine from its ISO. Name the other machines: doit disk:NAME",
                )

    def run(self, key: Node) -> None:
        build = self.build
        node_tarball = build.paths.tarball(key)
        with reported_for(node_tarball, "remove it, and run doit again"):  # never sign damage
            check_archive(node_tarball, ManifestKind.MACHINE, build.secrets.signing.public_pem, pki.is_valid_signature)
        packed = node_recipe.read(node_tarball, build.secrets).packed
        installation = disk.Installation(
            arch=key.arch,
            marker=os_image.machine_marker(build.secrets.cluster_id, key.name),
            slot={name: file.path for name, file in built_os(build, key.arch).files.items()},
            documents=seed.documents(build.cluster, key, build.secrets, sha256=packed.sha256),
            tarball=node_tarball,
            kernel_args=key.kernel_args,
        )
        with (
            packages.unpacked(disk.TOOLS, "whole", native_arch() or key.arch, build.cluster, build.host) as tools,
            build.host.progress.step(f"disk image of {key.name}", disk.size(node_tarball), "bytes") as advance,
            atomic_write(build.paths.disk(key)) as out,
        ):
            disk.write(installation, out, Tools(tools, build.mtime), advance)
