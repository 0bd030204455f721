"""Measure work that the build host has done before, against the previous release."""

import itertools
import shutil
import sys
from collections.abc import Callable, Mapping
from typing import NamedTuple

from nodebake.builder.artifacts.operating_system import image
from tests.bench import commands, comparison, loop, measure, table
from tests.bench.comparison import CURRENT, PREVIOUS, TOTAL, Seconds
from tests.bench.loop import PROCESSOR
from tests.bench.measure import Goal
from tests.conftest import Project
from tests.support import upstream
from tests.support.applications import charts
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import BuildHost, add_cluster
from tests.support.updates.software_changes import write_image

_SITE = """\
apiVersion: nodebake/v1
name: {}
machineNetwork: {{subnet: 192.168.10.0/24, interface: eno1, ntp: [192.168.10.2]}}
pools:
  - {{name: control, role: control-plane, count: 3, firstAddress: 192.168.10.11}}
  - {{name: worker, role: worker, count: 3, firstAddress: 192.168.10.21, media: {{type: thin}}}}
"""
_NUMBERS = itertools.count(2)


class Case(NamedTuple):
    """One goal.

    Attributes:
        limit: The goal, as a ratio to the previous release.
        prepare: Runs once, and is not measured. Both functions get the site with the charts.
        run: Runs in each round.
    """

    name: str
    limit: float
    prepare: Callable[[BuildHost], object]
    run: Callable[[BuildHost], measure.Run]


def main(build_host: str, rounds: int = 3) -> None:
    """Print each goal when it is measured, and write all goals to build/bench/repeats.md."""
    upstream.helm()  # fail before the first build
    goals: list[Goal] = []
    with comparison.projects(gigabytes=10) as projects:
        sites = {version: _first_site(project) for version, project in projects.items()}
        for case in CASES:
            goals += _measure(case, sites, rounds)
            text = "\n".join([*table.rows(goals), "", f"Medians of {rounds} rounds; {build_host}.", ""])
            (comparison.RESULTS / "repeats.md").write_text(text)
            print(text, flush=True)


def _measure(case: Case, sites: Mapping[str, BuildHost], rounds: int) -> list[Goal]:
    for version, site in sites.items():
        print(f"{case.name}, {version}: preparing", file=sys.stderr, flush=True)
        case.prepare(site)
    peaks = []

    def run(version: str) -> Seconds:
        result = case.run(sites[version])
        if version == CURRENT:
            peaks.append(result.peak)
        return {TOTAL: result.seconds, PROCESSOR: result.processor}

    medians = comparison.alternate(run, rounds)
    rows = {case.name: TOTAL, f"{case.name}, processor time": PROCESSOR}
    goals = [
        Goal(name, medians[CURRENT][key], medians[PREVIOUS][key], case.limit, PREVIOUS) for name, key in rows.items()
    ]
    return [*goals, Goal(f"{case.name}, largest process", max(peaks), 300e6, 1, "300 MB", "MB")]


def _doit(site: BuildHost, *words: str) -> measure.Run:
    mirror = site.project.root / "mirror"
    return measure.run(site.project.command(*words, f"cluster={site.file}", f"mirror={mirror}"), site.project.root)


def _first_site(project: Project) -> BuildHost:
    """Write a site with ten charts. Its first build makes the system image."""
    site = add_cluster(project, "site-1", _SITE.format("site-1"))
    project.lock(site.name).replace({image.SECTION: {}})
    write_image(site, "app", commands.IMAGE_BYTES)
    edit(site.file, "images: [app.tar]", loop.write_charts(site, loop.CHARTS))
    charts.publish_helm(project, project.root / "mirror")
    return site


def _build_new_site(first: BuildHost) -> measure.Run:
    """Build a site that has no lock file, and remove its artifacts."""
    site = BuildHost(first.project, f"site-{next(_NUMBERS)}")
    site.file.write_text(_SITE.format(site.name))
    run = _doit(site, "source=modules")
    shutil.rmtree(site.build)
    return run


def _command(*words: str) -> Callable[[BuildHost], measure.Run]:
    return lambda site: _doit(site, *words)


CASES = (
    Case("`doit validate` of ten unchanged charts", 0.15, _command("validate", "--fetch"), _command("validate")),
    Case("`doit` with nothing to do", 0.6, _command(), _command()),
    Case("the first build of a second site", 0.4, lambda _: None, _build_new_site),
    Case("`doit export` of those charts", 0.15, _command("export", "os=locked"), _command("export", "os=locked")),
)
