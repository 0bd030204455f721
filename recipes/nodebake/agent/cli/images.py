"""The command `nodebake images`, which manages the container images that the control planes serve."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nodebake.protocol.tables import table

from ..content import images
from .requirements import local_content_service


def show() -> None:
    """Print all images, and the disk space that they use."""
    content = local_content_service()
    if rows := images.listing(content):
        print(table([("IMAGE", "DIGEST", "SIZE"), *rows]))
    summary, _ = images.usage(content)
    print(summary)


def add(archives: Sequence[Path]) -> None:
    """Add the images of the archives."""
    content = local_content_service()
    for archive in archives:
        for name in images.add(content, archive):
            print(f"added the container image {name} to the cluster's registry")


def remove(names: Sequence[str]) -> None:
    """Remove images, each named as NAME:TAG."""
    content = local_content_service()
    for name in names:
        images.remove(content, name)
        print(f"removed the container image {name} from the cluster's registry. Nodes keep it while pods use it")
