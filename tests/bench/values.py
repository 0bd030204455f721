"""Compare builds whose chart gets unused values with the same build without them, in processor time."""

import os
import secrets
import sys
import tempfile
from pathlib import Path
from statistics import median

from tests.bench import table
from tests.bench.comparison import RESULTS
from tests.bench.measure import Goal
from tests.conftest import copy_project
from tests.support import upstream
from tests.support.applications import charts
from tests.support.applications.chart_site import item
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import BuildHost

LIMIT = 1.5
_PLAIN = item("ConfigMap", "a", "data: {a: {{ quote .Values.greeting }} }")
_RANDOM = item("ConfigMap", "b", "data: {a: {{ randAlpha 20 }}, b: {{ now | quote }} }")
_COPYING = item("ConfigMap", "c", "data: {a: {{ toJson .Values | quote }} }")
# Name -> the number of keys that the chart's defaults lack, the chart's templates, and whether they use those keys
CASES = {
    "200 unused values": (200, [_PLAIN], False),
    "2,000 unused values": (2000, [_PLAIN], False),
    "200 unused values, random output": (200, [_PLAIN, _RANDOM], False),
    "200 values that the chart copies": (200, [_PLAIN, _COPYING], True),
}


def main(build_host: str, rounds: int = 3) -> None:
    """Print a table, and write it to build/bench/values.md."""
    upstream.helm()  # fail before the first build
    RESULTS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
        site = BuildHost(copy_project(Path(folder)), "ha")
        site.project.remember(site.name)
        text = "\n".join([*table.rows(bench(site, rounds)), "", f"Medians of {rounds} rounds; {build_host}.", ""])
    (RESULTS / "values.md").write_text(text)
    print(text, end="")


def bench(site: BuildHost, rounds: int) -> list[Goal]:
    """Add a chart to the site, and measure each case in turns with its reference."""
    charts.publish_helm(site.project, site.project.root / "mirror")
    edit(site.file, "helmCharts: [{name: app, namespace: app, chart: app.tgz, valuesFile: app.values.yaml}]")
    goals = []
    for number, (name, (keys, templates, are_used)) in enumerate(CASES.items()):
        charts.package(site.file.with_name("app.tgz"), *templates, files={"values.yaml": "greeting: hello"})
        if not number:
            _build(site, 0, 0)  # fills the cache
        pairs = [(_build(site, keys, 0 if are_used else keys), _build(site, 0, 0)) for _ in range(rounds)]
        print(name, pairs, file=sys.stderr, flush=True)
        measured, reference = map(median, zip(*pairs, strict=True))
        goals.append(Goal(name, measured, reference, LIMIT, "without them"))
    return goals


def _build(site: BuildHost, keys: int, warnings: int) -> float:
    """Check the chart with new values, and return the processor time. Fail unless there are so many warnings."""
    lines = [f"greeting: {secrets.token_hex()}x", *(f"obsolete{number}: {number}" for number in range(keys))]
    site.file.with_name("app.values.yaml").write_text("\n".join(lines))
    words = ("charts", f"cluster={site.file}", f"mirror={site.project.root / 'mirror'}")
    before = sum(os.times()[2:4])  # of child processes
    found = site.project.doit(*words).stdout.count("[unused-value:")
    seconds = sum(os.times()[2:4]) - before
    assert found == warnings, f"{found} warnings instead of {warnings}"
    return seconds
