"""Compare a Kubernetes patch for many sites with the same patch for one site, in time and in bytes."""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.bench import measure, table
from tests.bench.comparison import RESULTS
from tests.bench.measure import Goal
from tests.conftest import Project, copy_project
from tests.support.builder.doit_runs import BuildHost
from tests.support.sites import many_sites
from tests.support.updates.software_changes import release_patch

TIME_LIMIT = 3
BYTES_LIMIT = 1.2
MACHINES = """\
pools:
  - {{name: plane, role: control-plane, count: 2, firstAddress: 10.0.{0}.12}}
  - {{name: worker, role: worker, count: 3, firstAddress: 10.0.{0}.21}}
"""


def main(build_host: str, sites: int = 20) -> None:
    """Print a table, and write it to build/bench/sites.md. Exit with an error if a goal is missed."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    one, one_size = patch(1)
    many, many_size = patch(sites)
    goals = [
        Goal(f"time for {sites} sites", many.seconds, one.seconds, TIME_LIMIT, "one site"),
        Goal("bytes to carry", many_size, one_size, BYTES_LIMIT, f"{one_size / 1e6:.0f} MB (one site)", "MB"),
    ]
    processor = f"Processor time: {many.processor:.1f} s, and {one.processor:.1f} s for one site"
    text = "\n".join([*table.rows(goals), "", processor, f"Peak memory: {many.peak / 1e6:.0f} MB", build_host, ""])
    (RESULTS / "sites.md").write_text(text)
    print(text, end="")
    if not all(goal.met for goal in goals):
        sys.exit(1)


def patch(count: int) -> tuple[measure.Run, int]:
    """Return the run of `doit update` after a patch release for sites of six machines, and the bytes to carry."""
    with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
        project = with_own_cache(copy_project(Path(folder)))
        many_sites.write(project.clusters, **{f"site-{at}": MACHINES.format(at) for at in range(1, count + 1)})
        project.remember("sites")
        sites = f"cluster={project.clusters / 'sites'}"
        project.doit("report", "admin", sites)  # records the first generation, without the ISOs
        mirror = project.root / "mirror"
        release_patch(BuildHost(project, "site-1"), "kubernetes", mirror, project.lock("sites"))
        measure.sync_pending()
        run = measure.run([*project.command(), "update", sites, f"mirror={mirror}"], project.root)
        print(count, run, file=sys.stderr)
        return run, sum(path.stat().st_size for path in (project.root / "build/updates").rglob("*") if path.is_file())


def with_own_cache(project: Project) -> Project:
    """Give a project a copy of the cache, so that it never finds the layers that another run has packed."""
    link = project.root / "build/downloads"
    cache = link.resolve()
    link.unlink()
    subprocess.run(["cp", "--archive", "--link", cache, link], check=True)
    return project
