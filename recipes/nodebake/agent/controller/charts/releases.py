"""Read the Helm releases that an artifact asks for.

The artifact's folder charts/ has releases.json, and one file SHA256.tgz for each chart. The inventory lists the
releases with their digests too, so that the files of two artifacts are never mixed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import APPLY_AGAIN, Key, Reader


@dataclass(frozen=True, slots=True)
class HelmRelease:
    """One entry of helmCharts.

    Attributes:
        title: NAMESPACE/NAME.
        digest: Changes with the chart and with the values. The digest is keyed, so it does not help to guess values.
        archive: The packaged chart.
        values: The operator's values, YAML. They may be secret.
        definitions: Names of the definitions in the chart's crds/, which the controller applies before Helm runs.
    """

    title: str
    digest: str
    archive: Path
    values: str = field(repr=False)
    definitions: Sequence[str] = ()


class _Release(NamedTuple):
    title: str
    digest: str


class _Listed(NamedTuple):
    """The part of an inventory that concerns Helm. `charts` is None without the key helmCharts."""

    charts: Sequence[_Release] | None = None
    without_wait: Annotated[Sequence[str], Key("chartsWithoutWait")] = ()


class _Entry(NamedTuple):
    digest: str
    chart: str  # SHA-256 of the archive
    values: str
    definitions: Sequence[str]


_LISTED = Reader(_Listed, "the Helm releases of an inventory", APPLY_AGAIN)
_ENTRIES = Reader(dict[str, _Entry], f"{paths.CHARTS}/releases.json", APPLY_AGAIN)


def has_helm(inventory: bytes) -> bool:
    """Return whether the cluster file of an inventory's build has the key helmCharts."""
    return _LISTED.parse(inventory).charts is not None


def digests(inventory: bytes) -> dict[str, str]:
    """Return NAMESPACE/NAME -> HelmRelease.digest for the releases of an inventory, in the cluster file's order."""
    return dict(_LISTED.parse(inventory).charts or ())


def awaited(inventory: bytes) -> set[str]:
    """Return NAMESPACE/NAME of the releases for whose workloads an update waits."""
    return set(digests(inventory)).difference(_LISTED.parse(inventory).without_wait)


def archives(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return NAMESPACE/NAME -> packaged chart for a control plane's node files (path -> content)."""
    if not digests(files[paths.INVENTORY]):
        return {}
    entries = _ENTRIES.parse(files[f"{paths.CHARTS}/releases.json"])
    return {title: files[f"{paths.CHARTS}/{entry.chart}.tgz"] for title, entry in entries.items()}


def read(artifact: Path, inventory: bytes) -> dict[str, HelmRelease]:
    """Return NAMESPACE/NAME -> release.

    Args:
        artifact: Folder of the installed artifact, usually /etc/nodebake.
        inventory: The content of its inventory.json, for which has_helm() is true.

    Raises:
        OSError: The list cannot be read.
        AgentError: The list belongs to another artifact, for example while the files are being replaced.
    """
    file = artifact / "charts" / "releases.json"
    entries = _ENTRIES.parse(file.read_bytes())
    if {title: entry.digest for title, entry in entries.items()} != digests(inventory):
        raise AgentError(f"{file} and inventory.json come from different builds")
    return {
        title: HelmRelease(title, entry.digest, file.with_name(f"{entry.chart}.tgz"), entry.values, entry.definitions)
        for title, entry in entries.items()
    }
