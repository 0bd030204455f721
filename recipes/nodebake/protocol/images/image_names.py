"""Parse image references in the same way as containerd's CRI plugin.

containerd applies ParseDockerRef of github.com/distribution/reference v0.6.0 to every image name that the kubelet
requests. This module follows the same rules.

docker-image-py (0.2.0) could replace only parse(). It lacks ParseDockerRef, which ignores a tag beside a digest.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

DOCKER_HUB = "docker.io"  # default registry of a reference
NAME = "io.containerd.image.name"  # annotations in the index of an OCI archive
REF_NAME = "org.opencontainers.image.ref.name"
_COMPONENT = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_FULL_NAME = (
    rf"[a-z0-9][a-z0-9.-]*(?::[0-9]+)?(?:/{_COMPONENT})+(?::[A-Za-z0-9_][A-Za-z0-9_.-]{{0,127}}|@sha256:[0-9a-f]{{64}})"
)


class ImageName(NamedTuple):
    """The parts of an image reference. At least one of tag and digest is set."""

    registry: str  # host or host:port
    repository: str
    tag: str  # may be empty if there is a digest
    digest: str  # "sha256:<hex>" or empty

    def __str__(self) -> str:
        """The full reference: registry/repository[:tag][@digest]."""
        tag = f":{self.tag}" if self.tag else ""
        digest = f"@{self.digest}" if self.digest else ""
        return f"{self.registry}/{self.repository}{tag}{digest}"


def parse(reference: str) -> ImageName:
    """Split a reference into its parts, and add the defaults: "nginx" becomes docker.io/library/nginx:latest."""
    name, _, digest = reference.partition("@")
    first, slash, rest = name.partition("/")
    if slash and ("." in first or ":" in first or first == "localhost" or first != first.lower()):
        registry = DOCKER_HUB if first == "index.docker.io" else first
    else:
        registry = DOCKER_HUB
        rest = name
    repository, _, tag = rest.partition(":")
    if registry == DOCKER_HUB and "/" not in repository:
        repository = f"library/{repository}"
    return ImageName(registry, repository, tag or ("" if digest else "latest"), digest)


def is_valid(name: str) -> bool:
    """Return whether a result of containerd_name() follows the grammar of references."""
    return re.fullmatch(_FULL_NAME, name) is not None


def server_of(registry: str) -> str:
    """Return the host that serves a registry's images. Only Docker Hub's differs from its name in references."""
    return "registry-1.docker.io" if registry == DOCKER_HUB else registry


def containerd_name(reference: str) -> str:
    """Return the name that containerd looks for when a pod uses this reference.

    containerd ignores the tag if there is a digest: app:1.0@sha256:... becomes docker.io/library/app@sha256:...
    """
    name = parse(reference)
    return str(name._replace(tag="") if name.digest else name)


def containerd_names(reference: str) -> list[str]:
    """Return all names that an image needs in containerd, so that pods can use its digest, its tag or both."""
    name = parse(reference)
    names = [containerd_name(reference)]
    if name.digest and name.tag:
        names.append(str(name._replace(digest="")))
    return names


def archived_names(text: str) -> list[str]:
    """Return containerd's names for a name in an image archive of any format. They may be invalid.

    A name means the same as in a pod. But tools also write a mere tag ("1.0") or an image's ID ("sha256:...") in the
    place of a name, and those give no name.
    """
    if re.fullmatch("[^/:@]*|sha256:[0-9a-f]{64}", text):
        return []
    return containerd_names(text)


def near_misses(name: str, others: Iterable[str]) -> list[str]:
    """Return the other names that differ only in their registry or path, or else those that differ in their tag too."""
    wanted = parse(name)
    base = wanted.repository.rpartition("/")[2]
    similar = sorted({other for other in others if parse(other).repository.rpartition("/")[2] == base} - {name})
    return [other for other in similar if parse(other)[2:] == wanted[2:]] or similar
