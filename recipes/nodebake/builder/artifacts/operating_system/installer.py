"""Pack the installer for installation media. It is not in the image, so that its changes restart no machine."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from nodebake.builder.credentials import recovery
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.formats import cpio
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.util.installation import PACKAGE
from nodebake.protocol import os_image
from nodebake.protocol.installer_settings import VERIFIER, DiskRule, Settings


@cache
def archive() -> bytes:
    """Return installer.img, a cpio archive that GRUB appends to the initrd. It is the same for all clusters."""
    modules = [*PACKAGE.glob("installer/*.py"), *PACKAGE.glob("protocol/*.py")]
    files = [File(f"/installer/nodebake/{path.relative_to(PACKAGE)}", source=path) for path in modules]
    files.append(File(VERIFIER, source=overlays.OVERLAYS / "common/opt/nodebake/first-boot"))
    return cpio.pack([*files, *overlays.render(overlays.OVERLAYS / overlays.INSTALLER, {})])


def grub_config() -> bytes:
    """Return /EFI/debian/grub.cfg of bootable media. It is the same for all clusters."""
    return (overlays.OVERLAYS / "media-grub.cfg").read_bytes()


def settings(
    cluster: Cluster, node: Node, secrets: Secrets, node_files: str, boot_files: Mapping[str, str]
) -> Settings:
    """Return the installer's settings for a machine's seed.

    Args:
        node_files: SHA-256 (hex) of the packed node files.
        boot_files: Path in the ISO -> SHA-256 (hex).
    """
    return Settings(
        name=node.name,
        arch=node.arch,
        marker=os_image.machine_marker(secrets.cluster_id, node.name),
        key=secrets.signing.public_pem.decode(),
        node_files=node_files,
        boot_files=dict(sorted(boot_files.items())),
        expires=node.role not in ("control-plane", "etcd"),
        rule=node.install_disk or DiskRule(),
        data_disks=[disk.device for disk in node.system.disks] if node.system and node.runs_kubelet else [],
        recovery_recipient=recovery.recipient(secrets.recovery_identity) if cluster.disk_encryption else None,
    )
