"""Pack the installer for installation media. It is not in the image, so that its changes restart no machine."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from recipes.agent.protocol import os_image
from recipes.credentials import recovery
from recipes.credentials.store import Secrets
from recipes.formats import cpio
from recipes.installer.seed import VERIFIER
from recipes.installer.settings import DiskRule, Settings
from recipes.model.cluster import Cluster, Node
from recipes.model.files import File
from recipes.render import overlays
from recipes.util.installation import PACKAGE


@cache
def archive() -> bytes:
    """Return installer.img, a cpio archive that GRUB appends to the initrd. It is the same for all clusters."""
    modules = [*PACKAGE.glob("installer/*.py"), *PACKAGE.glob("agent/protocol/*.py")]
    files = [File(f"/installer/recipes/{path.relative_to(PACKAGE)}", source=path) for path in modules]
    files.append(File(str(VERIFIER), source=overlays.OVERLAYS / "common/opt/nodebake/first-boot"))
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
