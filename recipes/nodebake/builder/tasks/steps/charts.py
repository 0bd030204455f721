"""The step that downloads, renders and checks helmCharts."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from nodebake.builder.addons import HELM
from nodebake.builder.checks import charts as chart_checks
from nodebake.builder.model.files import NamedImage
from nodebake.builder.site import inputs
from nodebake.builder.site.context import Build
from nodebake.builder.sources import charts, records
from nodebake.builder.tasks.steps.settings import native_programs
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util import atomic

_RECORD = ("charts", "images")


class Charts(ClusterStep):
    """Writes a record of the images that the charts need."""

    uses_lock = True

    def keys(self) -> Sequence[None]:
        return [None] if self.build.cluster.helm_charts else []

    def keys_for(self, consumer: Any) -> Sequence[None]:
        return self.keys()

    def inputs(self, key: None) -> Mapping[str, object]:
        cluster = self.build.cluster
        return {
            "cluster": cluster.payload_view,
            "storage classes": cluster.storage_classes,
            "acknowledged": cluster.acknowledged_warnings,
            "entries": [cluster.helm_charts, cluster.extra_objects],
            "charts": inputs.charts(self.build),
            "objects": inputs.extra_objects(self.build),
        }

    def outputs(self, key: None) -> Sequence[Path]:
        return [self.build.paths.record(*_RECORD)]

    def is_intact(self, key: None) -> bool:
        build = self.build
        has_archives = all(charts.find(chart, build.host) for chart in build.cluster.helm_charts)
        return has_archives and all(records.is_intact(path, build.record_digests) for path in self.outputs(key))

    def run(self, key: None) -> None:
        [record] = self.outputs(key)
        atomic.write(record, json.dumps(examine(self.build).images).encode())
        records.remember(record, self.build.record_digests)


@cache  # the objects may be secret, so no record has them
def examine(build: Build) -> chart_checks.Examination:
    """Obtain, render and check the charts, and print their images. The errors are those of checks.charts.check()."""
    archives = {chart: charts.obtain(chart, build.host) for chart in build.cluster.helm_charts}
    helm = native_programs(build, [HELM])[HELM]
    build.host.progress.note("Rendering the charts with Helm")
    with build.host.cache.temporary_folder() as folder:
        examination = chart_checks.check(build.cluster, archives, helm, folder, build.host.accepted)
    build.host.progress.note(examination.describe_images())
    for warning in examination.warnings:
        build.host.progress.warn(warning)
    return examination


def images_of_charts(build: Build) -> dict[str, list[NamedImage]]:
    """Return NAMESPACE/NAME of each release -> the images that the step has found."""
    releases = json.loads(build.record(*_RECORD).read_bytes()) if build.cluster.helm_charts else {}
    return {title: [NamedImage(*row) for row in rows] for title, rows in releases.items()}
