"""The paths of all files that a build writes."""

import re
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from nodebake.builder.credentials.profiles import AUTHORITIES
from nodebake.builder.model.cluster import Arch, Cluster, Node, Role
from nodebake.builder.site.ownership import RECORD


@dataclass(frozen=True)
class Paths:
    """The files of one cluster below build/."""

    build: Path
    cluster: Cluster

    @cached_property
    def folder(self) -> Path:
        return self.build / self.cluster.name

    @cached_property
    def nodes(self) -> Path:
        return self.folder / "nodes"

    @cached_property
    def seeds(self) -> Path:
        return self.folder / "seeds"

    def record(self, kind: str, name: str) -> Path:
        """JSON that lists what a step obtained: binaries, packages, images or os."""
        return self.folder / kind / f"{name}.json"

    @property
    def check_notes(self) -> Path:
        """The encrypted results of the last check of objects and charts."""
        return self.folder / "charts" / "notes"

    @property
    def kept_checks(self) -> Path:
        """The same for `doit validate` and `doit export`, which do not create the cluster's folder."""
        return self.folder.with_name(f"{self.folder.name}.checks")

    def served_blob(self, digest: str) -> Path:
        """A blob for the operator's payload server."""
        return self.folder / "payloads" / digest

    def payload_record(self, role: Role, arch: Arch) -> Path:
        return self.folder / "payloads" / f"{role}-{arch}.json"

    def payload_sbom(self, role: Role, arch: Arch) -> Path:
        return self.folder / "payloads" / f"{role}-{arch}.cdx.json"

    @property
    def volume(self) -> Path:
        """An ISO with all payloads, for machines with thin media."""
        return self.folder / "payloads" / "payloads.iso"

    def tarball(self, node: Node) -> Path:
        return self.nodes / f"{node.name}.tar"

    def seed(self, node: Node) -> Path:
        return self.seeds / f"{node.name}.iso"

    def boot_iso(self, arch: Arch) -> Path:
        """The ISO from which machines with thin media start. Its folder has no secret."""
        return self.folder / f"boot-{arch}" / "boot.iso"

    def ipxe_script(self, arch: Arch) -> Path:
        return self.boot_iso(arch).with_suffix(".ipxe")

    def os_sbom(self, arch: Arch) -> Path:
        return self.folder / "os" / f"{arch}.cdx.json"

    def disk(self, node: Node) -> Path:
        return self.folder / "disks" / f"{node.name}.raw.gz"

    @property
    def kubeconfigs(self) -> dict[str, Path]:
        """Administrator -> kubeconfig."""
        return {name: self.folder / f"{name}.conf" for name in self.cluster.admins}

    @property
    def rotation_kubeconfigs(self) -> dict[str, Path]:
        """Administrator -> kubeconfig for an unfinished CA rotation. The files exist only after `doit rekey ca`."""
        return {name: self.folder / f"{name}.rotation.conf" for name in self.cluster.admins}

    @property
    def ca_requests(self) -> dict[str, Path]:
        """CA -> request for an endorsement."""
        authorities = () if self.cluster.endorsements is None else AUTHORITIES
        return {spec.name: self.folder / "ca-requests" / f"{spec.name}.csr" for spec in authorities}

    @property
    def shared_updates(self) -> Path:
        """The folder with the update bundles of all clusters, and with their blobs."""
        return self.build / "updates"

    @property
    def updates_link(self) -> Path:
        """A link to `shared_updates`. All paths in SHA256SUMS have to be below the cluster's folder."""
        return self.folder / self.shared_updates.name

    def update(self, generation: int, *, is_complete: bool) -> Path:
        """An update bundle."""
        suffix = "-full" if is_complete else ""
        return self.shared_updates / f"{self.cluster.name}-update-{generation}{suffix}.tar"

    @property
    def updates(self) -> list[Path]:
        """The existing update bundles of this cluster. Another cluster's name may begin like them."""
        pattern = re.compile(rf"{self.cluster.name}-update-\d+(-full)?")
        return sorted(path for path in self.shared_updates.glob("*.tar") if pattern.fullmatch(path.stem))

    def listed(self, path: Path) -> Path:
        """The path below the cluster's folder by which SHA256SUMS knows a file in `shared_updates`."""
        return self.updates_link / path.relative_to(self.shared_updates)

    @property
    def replaced(self) -> Path:
        """A folder with earlier update bundles and their blobs, and kubeconfigs from before `doit rekey`."""
        return self.folder / "replaced"

    @property
    def kubectl_plugin(self) -> Path:
        return self.folder / "kubectl-nodebake"

    @property
    def known_hosts(self) -> Path:
        return self.folder / "known_hosts"

    @property
    def trust(self) -> Path:
        """Keys for an operating system that accepts only this cluster's installation media."""
        return self.folder / "trust.tar.gz"

    @property
    def checksums(self) -> tuple[Path, Path]:
        """The manifest of the files to hand over, and the public key."""
        return self.folder / "SHA256SUMS", self.folder / "signing.pub"

    @property
    def kept_checksums(self) -> Path:
        """A folder with every SHA256SUMS so far, for `doit verify`. `doit clean` keeps it."""
        return self.folder / "checksums"

    @property
    def report(self) -> Path:
        return self.folder / "report.html"

    @property
    def schema(self) -> Path:
        return self.build / "cluster-file.schema.json"

    @property
    def artifacts(self) -> list[Path]:
        """All existing files in the build folder that steps have written, including those of removed machines."""
        folders = (self.folder / kind for kind in ("payloads", "nodes", "seeds", "disks", "replaced", "ca-requests"))
        others = (
            self.folder / RECORD,
            self.check_notes,
            self.kept_checks,
            *self.folder.glob("*.conf"),
            *self.folder.glob("boot-*/*"),
            *self.folder.glob("os/*"),
            self.kubectl_plugin,
            self.known_hosts,
            self.trust,
            *self.updates,
            *self.checksums,
        )
        in_folders = [path for folder in folders if folder.is_dir() for path in sorted(folder.iterdir())]
        return [*in_folders, *(path for path in others if path.exists())]


BUILD = Path("build")
