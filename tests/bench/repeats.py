"""Measure work that the build host has done before, against the previous release."""

import itertools
import shutil
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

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
_NUMBERS = itertools.count(1)


class Case(NamedTuple):
    """One goal.

    Attributes:
        limit: The goal, as a ratio to the previous release.
        prepare: Runs once, and is not measured. The project has been through the earlier cases.
        run: Runs in each round.
    """

    name: str
    limit: float
    prepare: Callable[[Project], object]
    run: Callable[[Project], measure.Run]


def main(build_host: str, rounds: int = 3) -> None:
    """Print each goal when it is measured, and write all goals to build/bench/repeats.md."""
    upstream.helm()  # fail before the first build
    goals: list[Goal] = []
    with comparison.projects(gigabytes=10) as projects:
        for case in CASES:
            goals += _measure(case, projects, rounds)
            text = "\n".join([*table.rows(goals), "", f"Medians of {rounds} rounds; {build_host}.", ""])
            (comparison.RESULTS / "repeats.md").write_text(text)
            print(text, flush=True)


def _measure(case: Case, projects: Mapping[str, Project], rounds: int) -> list[Goal]:
    for version, project in projects.items():
        print(f"{case.name}, {version}: preparing", flush=True)
        case.prepare(project)

    def run(version: str) -> Seconds:
        result = case.run(projects[version])
        return {TOTAL: result.seconds, PROCESSOR: result.processor}

    medians = comparison.alternate(run, rounds)
    current = medians[CURRENT]
    previous = medians[PREVIOUS]
    rows = {case.name: TOTAL, f"{case.name}, processor time": PROCESSOR}
    return [Goal(name, current[key], previous[key], case.limit, PREVIOUS) for name, key in rows.items()]


def _doit(name: str, words: str, project: Project) -> measure.Run:
    arguments = [f"cluster={BuildHost(project, name).file}", f"mirror={project.root / 'mirror'}"]
    return measure.run(project.command(*words.split(), *arguments), project.root)


def _add_charts(project: Project) -> None:
    site = add_cluster(project, "charts", _SITE.format("charts"))
    write_image(site, "app", commands.IMAGE_BYTES)
    edit(site.file, "images: [app.tar]", loop.write_charts(site, loop.CHARTS))
    charts.publish_helm(project, project.root / "mirror")
    _doit(site.name, "validate --fetch", project)


def _build_site(name: str, project: Project) -> measure.Run:
    """Build a new site, which has no lock file."""
    BuildHost(project, name).file.write_text(_SITE.format(name))
    return _doit(name, "source=modules", project)


def _build_further_site(project: Project) -> measure.Run:
    name = f"site-{next(_NUMBERS)}"
    run = _build_site(name, project)
    shutil.rmtree(BuildHost(project, name).build)
    return run


_EXPORT = partial(_doit, "charts", "export os=locked")
CASES = (
    Case("`doit validate` of ten unchanged charts", 0.15, _add_charts, partial(_doit, "charts", "validate")),
    Case("`doit export` of those charts", 0.15, _EXPORT, _EXPORT),
    Case("the first build of a second site", 0.4, partial(_build_site, "first"), _build_further_site),
    Case("`doit` with nothing to do", 0.6, partial(_doit, "first", ""), partial(_doit, "first", "")),
)
