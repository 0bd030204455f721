"""Find the operator's manifests, values files and chart files in which a secret is written out."""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from nodebake.builder.formats import helm, kubeyaml
from nodebake.builder.formats.chart_skeleton import ChartSkeleton
from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.site.context import Build
from nodebake.builder.sources import charts
from nodebake.builder.util import literal_secrets, text_files
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.literal_secrets import Finding

_MAY_HAVE_SECRET: Final = re.compile(r"kind\W+Secret\b")  # loading all manifests would slow down each build


def in_manifests(build: Build) -> dict[Path, str]:
    """Return path -> description of the secret, for the files of extraObjects."""
    paths = (file.path for file in build.cluster.extra_objects)
    return {path: secret for path in paths if (secret := _in_manifest(path, _read(path)))}


@cache  # a build asks several times
def _in_manifest(path: Path, text: str) -> str:
    finding = next(literal_secrets.in_yaml(text), None)
    secret = _describe(finding) if finding else ""
    with suppress(BakeError):  # the check of the objects reports the mistake
        # Git gets the file as it is, with the tokens of an export that the cluster does not get.
        manifests, _ = kubeyaml.read(path) if _MAY_HAVE_SECRET.search(text) else ([], [])
        operator_objects.check_shapes(manifests)
        for item in (manifest.content for manifest in manifests):
            values = [*kinds.values_at(item, ["data"]), *kinds.values_at(item, ["stringData"])]
            if kinds.group_kind(item) == ("", "Secret") and any(values):
                secret = f"the values of the {kinds.title(item)}"
    return secret


def in_values(build: Build, *, may_download: bool) -> dict[Path, str]:
    """Return path -> description of the secret, for the values files. The defaults of a packaged chart are public.

    Args:
        may_download: Whether to download a chart that the cache lacks, to compare its defaults.
    """
    files: dict[Path, str] = {}
    for chart in build.cluster.helm_charts:
        findings = [(path, finding) for path in chart.values_files for finding in literal_secrets.in_yaml(_read(path))]
        public = _defaults(chart, build, may_download=may_download) if findings else set()
        for path, finding in findings:
            if (finding.description, finding.value) not in public:
                files.setdefault(path, _describe(finding))
    return files


def in_charts(build: Build) -> dict[Path, str]:
    """Return path -> description of the secret, for the values and templates of chart directories."""
    searches: dict[str, Callable[[str], Iterator[Finding]]] = {
        "values.yaml": literal_secrets.in_yaml,
        "templates/**/*.y*ml": literal_secrets.in_template,
    }
    files = {}
    for folder in sorted({chart.file for chart in build.cluster.helm_charts if chart.file and chart.file.is_dir()}):
        for pattern, search in searches.items():
            for path in sorted(folder.rglob(pattern)):
                if path.is_file() and not path.is_symlink() and (finding := next(search(_read(path)), None)):
                    files[path] = _describe(finding)
    return files


def _defaults(chart: HelmChart, build: Build, *, may_download: bool) -> set[tuple[str, str]]:
    """Return description and value of the secrets in a packaged chart's own values."""
    with suppress(BakeError, ValueError):  # the check of the charts reports a missing or damaged chart
        archive = charts.obtain(chart, build.host) if may_download else charts.find(chart, build.host)
        if archive and not archive.is_dir():
            texts = (data.decode(errors="replace") for data in ChartSkeleton(helm.archive(archive)).metadata.values())
            return {(item.description, item.value) for text in texts for item in literal_secrets.in_yaml(text)}
    return set()


def _read(path: Path) -> str:
    with suppress(BakeError):  # the check of the objects and charts reports a file that cannot be read
        return text_files.read(path, "the file")
    return ""


def _describe(finding: Finding) -> str:
    return f"{finding.description} (line {finding.line})"
