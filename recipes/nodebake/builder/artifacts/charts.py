"""Build the node files with which control planes install helmCharts. The controller reads them."""

import hmac
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.formats import helm
from nodebake.builder.model.cluster import Cluster, HelmChart
from nodebake.builder.model.files import File
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object
from nodebake.protocol.paths import CHARTS

RELEASES = f"{CHARTS}/releases.json"


class Package(NamedTuple):
    """A packaged chart.

    Attributes:
        sha256: Its SHA-256 in hex.
        path: Its file or directory on the build host.
        crds: The objects of its crds/ that control planes apply.
    """

    sha256: str
    path: Path
    crds: Sequence[Object] = ()


def crds(packages: Iterable[Package], others: Iterable[Object]) -> list[Object]:
    """Return one copy of each object in the charts' crds/ that `others` lacks. The build has compared the copies."""
    first_copies: dict[str, Object] = {}
    for package in packages:
        for item in package.crds:
            first_copies.setdefault(kinds.stored_title(item), item)
    taken = set(map(kinds.stored_title, others))
    return [item for title, item in first_copies.items() if title not in taken]


def node_files(
    cluster: Cluster, packages: Mapping[HelmChart, Package], key: bytes
) -> tuple[list[File], list[tuple[str, str]]]:
    """Return the files, and NAMESPACE/NAME and digest of each release for the inventory.

    Args:
        cluster: A cluster with the key helmCharts.
        packages: The archive for each entry.
        key: Secret bytes for the digests, which cover the values and are published in the cluster.
    """
    releases: dict[str, Object] = {}
    archives = {}
    for chart in cluster.helm_charts:
        sha256, path, objects = packages[chart]
        names = [item["metadata"]["name"] for item in objects if kinds.is_definition(item)]
        values = helm.values(chart)
        digest = hmac.digest(key, json.dumps(["helm", sha256, values]).encode(), "sha256").hex()
        releases[chart.title] = {"chart": sha256, "values": values, "digest": digest, "definitions": names}
        file = File(f"{CHARTS}/{sha256}.tgz", sha256=sha256, mode=0o600, owner="nodebake")
        archives[sha256] = replace(file, data=helm.archive(path)) if path.is_dir() else replace(file, source=path)
    listing = File(RELEASES, data=json.dumps(releases).encode() + b"\n", mode=0o600, owner="nodebake")
    return [listing, *archives.values()], [(title, entry["digest"]) for title, entry in releases.items()]
