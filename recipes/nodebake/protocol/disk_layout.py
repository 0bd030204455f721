"""The partitions and files of a new machine's disk, as definitions for systemd-repart: see repart.d(5)."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from nodebake.protocol import os_image, paths
from nodebake.protocol.media import CLOUD_INIT_DOCUMENTS
from nodebake.protocol.payload import VOLUME_ARCHIVE

Files = dict[str, bytes | Path]  # path in a partition -> content, or the file to copy

ESP_SIZE = 2 << 30  # bytes
ROOT_NAME = "nodebake-root"  # of the partition and its file system
TARBALL = f"{paths.INSTALLER_SEED.lstrip('/')}/node.tar"  # in the root partition
PAYLOAD = f"{paths.INSTALLER_SEED.lstrip('/')}/{VOLUME_ARCHIVE}"  # only if the seed has this file
RECOVERY_KEY = paths.RECOVERY_KEY.lstrip("/")
NEW_RECOVERY_KEY = ".recovery-key"  # only in an encrypted root partition, for overlays/initrd/assemble-root


def esp_name(marker: str) -> str:
    """Return the ESP's name in the partition table. By this name, the installer recognizes a machine's own disk."""
    return f"nodebake-{marker.rpartition('-')[2]}"


def esp_files(marker: str, template: Path, slot: Mapping[str, Path], kernel_args: str) -> Files:
    """Return the files of the ESP.

    Args:
        template: The image's folder os_image.ESP_TEMPLATE.
        slot: The file for each name in os_image.SLOT_FILES.
        kernel_args: The operator's kernel arguments, separated by spaces.
    """
    return {
        **{str(path.relative_to(template)): path for path in sorted(template.rglob("*")) if path.is_file()},
        **{f"os/a/{name}": slot[name] for name in os_image.SLOT_FILES},
        f"os/a/{os_image.ARGUMENTS}": os_image.arguments_file(kernel_args),
        os_image.ENVIRONMENT: os_image.environment_block({"good": "a"}),
        marker: b"",
    }


def root_files(documents: Mapping[str, bytes], tarball: Path) -> Files:
    """Return the files of the root partition, from the seed's documents and its node tarball."""
    return {
        **{f"var/lib/cloud/seed/nocloud/{name}": documents[name] for name in CLOUD_INIT_DOCUMENTS},
        TARBALL: tarball,
    }


def write_definitions(folder: Path, marker: str, esp: Files, root: Files) -> None:
    """Write the definitions and the small files into a new folder.

    systemd-repart silently skips sources below /run, so neither the folder nor a file may be there.
    """
    (folder / "root" / TARBALL).parent.mkdir(0o700, parents=True)  # the tarball keeps the mode that it has on an ISO
    (folder / "root" / RECOVERY_KEY).parent.mkdir(0o700)
    encryption = ["Encrypt=tpm2"] if NEW_RECOVERY_KEY in root else []
    esp_size = [f"SizeMinBytes={ESP_SIZE}", f"SizeMaxBytes={ESP_SIZE}"]
    partitions = {
        "esp": (esp, ["Format=vfat", f"Label={esp_name(marker)}", *esp_size]),
        "root": (root, ["Format=ext4", f"Label={ROOT_NAME}", *encryption]),
    }
    for number, (kind, (files, options)) in enumerate(partitions.items(), 1):
        lines = ["[Partition]", f"Type={kind}", *options, f"CopyFiles={folder / kind}:/"]
        for name, content in files.items():
            staged = folder / kind / name
            staged.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, bytes):
                staged.write_bytes(content)
            else:
                lines.append(f"CopyFiles={content}:/{name}")
        (folder / f"{number}-{kind}.conf").write_text("\n".join(lines) + "\n")
