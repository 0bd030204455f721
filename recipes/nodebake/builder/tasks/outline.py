"""List the contents of a payload without building it, so that `doit diff` can compare payloads."""

from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Collection, Iterable
from pathlib import Path

from nodebake.builder import addons
from nodebake.builder.artifacts import charts, payload
from nodebake.builder.artifacts.operating_system.image import definition_digest
from nodebake.builder.model.cluster import Arch, Cluster, Role
from nodebake.builder.model.files import File
from nodebake.builder.render import kinds, overlays
from nodebake.builder.sources.components import Component, components_of, load_components
from nodebake.builder.tasks.fingerprint import digest
from nodebake.builder.util.hashing import sha256_of
from nodebake.protocol import paths, restarts

Listing = dict[str, str]  # path or object -> text or digest, or name of an ingredient -> its version
OBJECT = "object "  # in a Listing, precedes the title of a Kubernetes object
RELEASE = f"{OBJECT}Helm release "  # precedes NAMESPACE/NAME
_OBJECT_FILES = ("/etc/nodebake/objects/00-rights.yaml", "/etc/nodebake/objects/10-cluster.yaml")


def outline(cluster: Cluster, role: Role) -> Listing:
    """Return what a payload is made of, without building it. Debian's packages have no versions here."""
    files = overlays.payload(cluster, role)
    files += [*payload.wanted_links(files), *payload.runbook()]
    listing = {f"package {name}": "" for name in overlays.packages(cluster, role)}
    programs = payload.programs(cluster, role)
    for name, component in components_of(cluster).items():
        if name not in addons.unused_components(cluster) and _is_in_payload(name, component, role, programs):
            listing[name] = component.version
    limited = dict(cluster.image_pools)
    for image in cluster.images if role in ("control-plane", "worker") else ():
        if role == "worker" and image in limited:
            continue
        pools = "".join(f" for {pool}" for pool in limited.get(image, ()))
        if image.startswith("/"):  # an archive
            listing[f"image {Path(image).name}{pools}"] = sha256_of(Path(image))[:12]
        else:
            listing[f"image {image}{pools}"] = ""
    return listing | listing_of(files)


def os_outline(cluster: Cluster, arch: Arch) -> Listing:
    """Return what the operating system image is made of, like outline(). Empty if the cluster has no image."""
    if not cluster.has_os_image:
        return {}
    extra_packages = {f"operating system: package {name}": "" for name in cluster.extra_packages}
    return {"operating system": definition_digest(arch), **extra_packages}


def listing_of(files: Iterable[File]) -> Listing:
    """Return path -> text. The files in /opt/nodebake are large and configure no unit, so they have digests.

    Kubernetes objects are listed one by one, with digests, in place of their files.
    """
    listing = {}
    for file in files:
        if file.path in (paths.GENERATION, paths.FACTS):  # they only describe the other files
            continue
        if file.path.startswith(payload.INSTALL_FOLDER):
            listing[file.path] = hashlib.sha256(file.data or b"").hexdigest()
        elif file.path in _OBJECT_FILES:
            listing |= {OBJECT + kinds.title(item): digest(item) for item in json.loads(file.data or b"")["items"]}
        elif file.path == charts.RELEASES:
            releases = json.loads(file.data or b"")
            listing |= {f"{RELEASE}{title}": entry["digest"] for title, entry in releases.items()}
        elif not file.path.startswith(f"{paths.CHARTS}/"):  # the digest of a release covers its archive
            text = file.link or (file.data or b"").decode("latin-1")
            listing[file.path] = sys.intern(text)  # most texts are on all machines
    return listing


def installed_files(payload_outline: Listing, node_files: Listing) -> restarts.Files:
    """Return a machine's files for restarts.impact(). The versions of components stand for their programs' digests."""
    agent = {path: text for path, text in payload_outline.items() if path.startswith(restarts.AGENT)}
    texts = {path: text for path, text in payload_outline.items() if path.startswith("/") and path not in agent}
    texts[restarts.AGENT] = digest(agent)
    texts[overlays.CURRENT] = digest(payload_outline)
    for name, component in load_components().items():
        if name in payload_outline and component.install != "image":
            texts |= {
                f"{overlays.CURRENT}/{component.install}/{file}": payload_outline[name] for file in component.files
            }
    texts |= {path: text for path, text in node_files.items() if not path.startswith(OBJECT)}  # they restart nothing
    return {path: restarts.Content(text) for path, text in texts.items()}


def _is_in_payload(name: str, component: Component, role: Role, programs: Collection[str]) -> bool:
    if component.install == "bin":
        return any(file in programs for file in component.files)
    return any(addons.needs_image(role, file) for file in component.files or [name])
