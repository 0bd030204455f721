"""The step that writes report.html."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from nodebake.builder.model.files import File
from nodebake.builder.report import page
from nodebake.builder.site import facts, history
from nodebake.builder.site.fingerprint import digest_of_files
from nodebake.builder.sources.debian.versions import security_status
from nodebake.builder.tasks.steps.charts import images_of_charts
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util import atomic


class Report(ClusterStep):
    """Writes the report. All payloads and operating systems must be built before."""

    def inputs(self, key: None) -> Mapping[str, object]:
        build = self.build
        return {
            "generation": history.generation(build),
            "security": security_status(build.host.choices),
            "images": images_of_charts(build),
            "templates": digest_of_files(page.TEMPLATES.iterdir(), page.TEMPLATES),
            "warnings": [self._warnings(acknowledged=False), self._warnings(acknowledged=True)],
            "stops": self._warnings(acknowledged=True, stops=True),
        }

    def outputs(self, key: None) -> Sequence[Path]:
        return [self.build.paths.report]

    def deliverables(self, key: None) -> Sequence[Path]:
        return self.outputs(key)

    def run(self, key: None) -> None:
        build = self.build
        html = page.render(
            build.cluster,
            build.secrets,
            generation=history.generation(build),
            secret_kinds=build.audit.kinds,
            contents=facts.contents(build),
            chart_images=images_of_charts(build),
            security=security_status(build.host.choices),
            warnings=self._warnings(acknowledged=False),
            acknowledged=self._warnings(acknowledged=True),
            stops=self._warnings(acknowledged=True, stops=True),
            history=history.recorded(build),
        ).encode()
        build.audit.payload([File(f"/{build.paths.report.name}", data=html)], "the report")
        atomic.write(build.paths.report, html)

    def _warnings(self, *, acknowledged: bool, stops: bool = False) -> list[str]:
        build = self.build
        selected = build.host.progress.warning_log.select(acknowledged=acknowledged)
        warnings = [str(warning) for warning in selected if warning.stops == stops]
        # The report must not depend on where the site is checked out.
        files = (build.cluster.file, build.cluster.base_file or build.cluster.file)
        site = Path(os.path.commonpath([file.parent for file in files]))
        return [warning.removeprefix(f"{site}/").replace(f"{site.resolve()}/", "") for warning in warnings]
