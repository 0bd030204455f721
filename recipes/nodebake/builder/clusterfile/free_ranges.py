"""Choose ranges for pods and Services that the site does not use."""

from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from nodebake.builder.clusterfile.schema import ClusterFile

_PRIVATE: Final = (*(f"172.{number}.0.0/16" for number in range(20, 32)), "10.200.0.0/16", "10.201.0.0/16")


def choose(preferred: IPv4Network, used: Collection[IPv4Address | IPv4Network]) -> IPv4Network:
    """Return the preferred range, or else a private /16 that contains nothing of `used`."""
    networks = [IPv4Network(item) for item in used]
    candidates = (preferred, *map(IPv4Network, _PRIVATE))
    return next((candidate for candidate in candidates if not any(map(candidate.overlaps, networks))), preferred)


def inside(spec: ClusterFile) -> dict[str, IPv4Network]:
    """Return key -> range, for the networks inside the cluster."""
    return {"podSubnet": spec.networking.pod_subnet, "serviceSubnet": spec.networking.service_subnet}


def remedy(spec: ClusterFile, key: str, conflict: IPv4Address | IPv4Network) -> str:
    """Return the remedy for an address or network of the site that collides with a key of inside()."""
    ranges = inside(spec)
    example = choose(ranges[key], [conflict, *ranges.values(), spec.machine_network.subnet or conflict])
    return f"Before the installation, set networking.{key} to a range that your site does not use, such as {example}."
