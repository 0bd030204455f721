"""List the contents of a payload without building it, so that `doit diff` can compare payloads."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from recipes.artifacts import payload
from recipes.model import addons
from recipes.model.cluster import Arch, Cluster, Role
from recipes.model.files import File
from recipes.render import overlays, registries
from recipes.sources.components import load_components
from recipes.util.hashing import sha256_of

Listing = dict[str, str]  # path -> digest, or name of an ingredient -> its version
PLACEHOLDER = "example.invalid/not-built:0"


def outline(cluster: Cluster, role: Role, arch: Arch) -> Listing:
    """Return what a payload is made of, without building it. Debian's packages have no versions here."""
    files = overlays.payload(cluster.payload_view, role, arch, defaultdict(lambda: PLACEHOLDER))
    files += [*payload.wanted_links(files), *payload.runbook()]
    listing = payload.versions(cluster) | {f"package {name}": "" for name in overlays.packages(cluster, role)}
    if role in ("control-plane", "worker"):
        files += registries.registry_files(cluster)
        unused = {addon.component for addon in addons.ALL if addon not in addons.enabled(cluster)}
        listing |= {name: component.version for name, component in load_components().items() if name not in unused}
        for image in cluster.images:
            if image.startswith("/"):  # an archive
                listing[f"image {Path(image).name}"] = sha256_of(Path(image))[:12]
            else:
                listing[f"image {image}"] = ""
    return listing | listing_of(files)


def listing_of(files: Iterable[File]) -> Listing:
    return {file.path: hashlib.sha256(file.data or b"").hexdigest() for file in files}
