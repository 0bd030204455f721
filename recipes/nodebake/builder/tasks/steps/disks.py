"""The step that builds disk images."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from nodebake.builder.artifacts import disk, seed, tarball
from nodebake.builder.credentials import store
from nodebake.builder.formats import signed_gzip
from nodebake.builder.model.cluster import Node
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks.steps.operating_system import built_os
from nodebake.builder.tasks.steps.step import MachineStep
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import os_image

DESCRIPTION = ("node", "role", "arch", "cluster", "generated", "installBy")  # keys of node.json, for `doit verify`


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
        if not cluster.has_os_image:
            raise BakeError(
                "cannot build disk images: the cluster has operatingSystem.type: none",
                where=cluster.file,
                remedy="remove that key, or install your own Linux and attach the machine's ISO",
            )
        if cluster.disk_encryption:
            raise BakeError(
                "cannot build disk images: operatingSystem.diskEncryption needs the machine's own TPM",
                where=cluster.file,
                remedy=f"install the machine from its ISO: doit node:{nodes[0].name}",
            )
        for node in nodes:
            if cluster.needs_passphrase(node):
                raise BakeError(
                    f"cannot build disk images: media.isoPassphrase cannot protect the image of {node.name}",
                    where=cluster.file,
                    remedy="install this machine from its ISO. Name the other machines: doit disk:NAME",
                )

    def run(self, key: Node) -> None:
        build = self.build
        sign = partial(store.sign, build.secrets)
        node_tarball = build.paths.tarball(key)
        contents = tarball.check(node_tarball, node_tarball, build.secrets.signing.public_pem)  # never sign damage
        life = build.secrets.life(key.name)
        installation = disk.Installation(
            arch=key.arch,
            marker=os_image.machine_marker(build.secrets.cluster_id, key.name),
            slot={name: file.path for name, file in built_os(build, key.arch).files.items()},
            documents=seed.documents(build.cluster, key, life, sha256=contents.sha256, sign=sign),
            tarball=node_tarball,
        )
        with (
            packages.unpacked(disk.TOOLS, "whole", native_arch() or key.arch, build.cluster, build.host) as tools,
            build.host.progress.step(f"disk image of {key.name}", disk.size(node_tarball), "bytes") as advance,
            atomic_write(build.paths.disk(key)) as out,
        ):
            disk.write(installation, out, Tools(tools, build.mtime), advance)
            signed_gzip.append_signature(out, {name: contents.about[name] for name in DESCRIPTION}, sign)
