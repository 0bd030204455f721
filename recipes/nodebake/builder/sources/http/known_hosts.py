"""Decide whether the build may contact a host that a supplier has chosen.

A chart can encode its values in an image's name. The request, or only the DNS query, would deliver them.
"""

from typing import Final
from urllib.parse import urlsplit

from nodebake.builder.model.cluster import OCI_SCHEME, Cluster
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.errors import BakeError, Location
from nodebake.protocol.images.image_names import parse, server_of

# Exact names only: the owner of a subdomain, such as NAME.azurecr.io, can read its requests.
PUBLIC: Final = (
    "docker.io",
    "gcr.io",
    "ghcr.io",
    "github.com",  # the indexes of most chart repositories refer to its release files
    "k8s.gcr.io",
    "mcr.microsoft.com",
    "nvcr.io",
    "public.ecr.aws",
    "quay.io",
    "registry.gitlab.com",
    "registry.k8s.io",
)


def named_in(cluster: Cluster) -> frozenset[str]:
    """Return the hosts that the operator has allowed or used as registries. A chart's `repo` is not a registry."""
    hosts = {entry.host for entry in cluster.download_hosts}
    hosts |= {registry.host for registry in cluster.registries}
    references = [image for image in cluster.images if not image.startswith("/")]
    # A list of images comes from a supplier, who must not allow a host for its own chart.
    hosts |= {parse(image).registry for image in references if not cluster.origin_of(image).is_listed}
    hosts |= {urlsplit(chart.chart).netloc for chart in cluster.helm_charts if chart.chart.startswith(OCI_SCHEME)}
    return frozenset(hosts)


def require(host: str, build_host: BuildHost, where: Location, *, also: str = "") -> None:
    """Raise BakeError unless HOST[:PORT] is public, named by the operator or `also`, or the site downloads nothing."""
    allowed = filter(None, (*PUBLIC, *build_host.named_hosts, also))
    if not build_host.imported and _server(host) not in map(_server, allowed):
        raise BakeError(
            f"cannot contact {host}: the cluster file does not name this host",
            where=where,
            remedy=f'add the line `- host: "{host}"` to downloads.hosts if you trust the host with the chart\'s values',
        )


def _server(host: str) -> str:
    return server_of(host.lower().removesuffix(":443"))
