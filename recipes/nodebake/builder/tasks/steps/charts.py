"""The step that downloads, renders and checks helmCharts."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from nodebake.builder.addons import HELM
from nodebake.builder.checks import charts as chart_checks
from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.model.files import Fetched
from nodebake.builder.sources import binaries, charts, records
from nodebake.builder.sources.components import components_of
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks import inputs
from nodebake.builder.tasks.context import Build
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError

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
            "charts": inputs.charts(self.build),
            "objects": inputs.extra_objects(self.build),
        }

    def outputs(self, key: None) -> Sequence[Path]:
        return [self.build.paths.record(*_RECORD)]

    def is_intact(self, key: None) -> bool:
        build = self.build
        has_archives = all(charts.find(chart, build.host) for chart in build.cluster.helm_charts)
        return has_archives and all(records.is_intact(path, build.record_digests) for path in self.outputs(key))

    def helm(self) -> Fetched:
        arch = native_arch()
        if arch is None:
            raise BakeError("cannot render helmCharts: this host cannot run Helm", remedy="build on amd64 or arm64")
        return binaries.obtain(components_of(self.build.cluster)[HELM], arch, self.build.host)[0]

    def examine(self) -> chart_checks.Examination:
        cluster = self.build.cluster
        host = self.build.host
        archives = {chart: charts.obtain(chart, host) for chart in cluster.helm_charts}
        with host.cache.temporary_folder() as folder:
            examination = chart_checks.check(cluster, archives, self.helm().path, folder)
        for warning in examination.warnings:
            host.progress.warn(warning)
        return examination

    def run(self, key: None) -> None:
        images = self.examine().images
        titles = {name: chart.title for name, chart in images.items()}
        [record] = self.outputs(key)
        atomic.write(record, json.dumps(titles, sort_keys=True).encode())
        records.remember(record, self.build.record_digests)


def images_of_charts(build: Build) -> dict[str, HelmChart]:
    """Return the full name of each image that the step has found -> a chart that needs the image."""
    by_title = {chart.title: chart for chart in build.cluster.helm_charts}
    titles = json.loads(build.record(*_RECORD).read_bytes()) if by_title else {}
    return {name: by_title[title] for name, title in titles.items()}
