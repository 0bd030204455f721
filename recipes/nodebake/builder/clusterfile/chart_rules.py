"""Check the entries of helmCharts."""

import re
from collections.abc import Iterator
from typing import Final

from nodebake.builder.clusterfile import fields
from nodebake.builder.clusterfile.schema import ChartEntry, ClusterFile
from nodebake.builder.model.cluster import OCI_SCHEME
from nodebake.builder.model.findings import Finding, Loc

_LONGEST_NAME: Final = 53  # Helm v4.3, pkg/chart/v2/util/validate_name.go
_VERSION: Final = re.compile(r"v?\d+\.\d+\.\d+(-[0-9A-Za-z.-]+)?(\+[0-9A-Za-z.-]+)?")  # Semantic Versioning 2.0.0


def is_file(entry: ChartEntry) -> bool:
    """Return whether an entry's chart is a path on the build host."""
    return entry.repo is None and "://" not in entry.chart


def line_of_sops(values: str) -> int | None:
    """Return the line, from 1, where a values file in YAML or JSON has the metadata of SOPS, or None.

    The metadata is the top-level key `sops`. A nested one may belong to an object for an operator that decrypts it.
    """
    key = re.search(r'(?m)^(sops|(\t| {2}| {4})"sops"):', values)
    return values.count("\n", 0, key.start()) + 1 if key and "ENC[AES256_GCM," in values else None


def findings(spec: ClusterFile) -> Iterator[Finding]:
    """Yield the mistakes in helmCharts that need no look at a file."""
    titles = set()
    for at, entry in enumerate(spec.helm_charts):
        loc = ("helmCharts", at)
        title = f"{entry.namespace}/{entry.name}"
        if title in titles:
            yield Finding(f"helmCharts contains the release {title} twice", "Rename or remove one of them.", loc)
        titles.add(title)
        if len(entry.name) > _LONGEST_NAME:
            problem = f"Helm allows at most {_LONGEST_NAME} characters in a release name"
            yield Finding(problem, "Shorten the name.", (*loc, "name"))
        yield from _source(entry, loc)


def _source(entry: ChartEntry, loc: Loc) -> Iterator[Finding]:
    if entry.signed_by and not entry.chart.startswith(OCI_SCHEME):
        problem = "cannot verify the signature of a chart that is not in an OCI registry"
        remedy = "Write chart: oci://REGISTRY/PATH/NAME without repo, or remove signedBy."
        yield Finding(problem, remedy, (*loc, "signedBy"), key=True)
    if is_file(entry):
        if entry.version:
            remedy = "Remove it. For a chart in a repository, add repo:."
            yield Finding("version has no effect for a local chart", remedy, (*loc, "version"), key=True)
        return
    if not _VERSION.fullmatch(entry.version or ""):
        problem = f"the chart {entry.chart} needs one exact version"
        yield Finding(problem, "Use a value like version: 1.4.0, without a range.", (*loc, "version"))
    if entry.repo and not re.fullmatch(r"[\w.-]+", entry.chart):
        problem = "with repo, chart must be the name of a chart in that repository"
        yield Finding(problem, "Write only the name, like podinfo, or remove repo.", (*loc, "chart"))
    elif not entry.repo and not _is_oci_repository(entry.chart):
        remedy = "Write oci://REGISTRY/PATH/NAME without a tag, or a name with repo: URL."
        yield Finding(f"cannot get a chart from {entry.chart}", remedy, (*loc, "chart"))


def _is_oci_repository(chart: str) -> bool:
    host, _, path = chart.removeprefix(OCI_SCHEME).partition("/")
    try:
        fields.image_name(f"{host.lower()}/{path}:1")
    except fields.Malformed:
        return False
    return "." in host or ":" in host  # Helm has no default registry
