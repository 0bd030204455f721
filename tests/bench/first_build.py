"""Compare the first build from Go modules with that of an earlier commit."""

from __future__ import annotations

from tests.bench import commits, measure, table
from tests.bench.measure import Goal, Run
from tests.conftest import Project, remove_folder

REFERENCE = "fb590813"  # it compiles with debug information


def main(build_host: str) -> None:
    """Write build/bench/first-build.md, and print it."""
    with commits.projects(REFERENCE) as (reference, current):
        now = without_caches(current)
        before = without_caches(reference)
    goal = Goal("first build from Go modules", now.seconds, before.seconds, 0.75, f"commit {REFERENCE}")
    lines = [*table.rows([goal]), "", f"One round; {build_host}.", "", *commits.resources(now, before)]
    text = "\n".join(lines) + "\n"
    (commits.FOLDER / "first-build.md").write_text(text)
    print(text, end="")


def without_caches(project: Project) -> Run:
    """Measure a build of the sample cluster that begins without downloads, Go modules and compiled packages."""
    build = project.root / "build"
    (build / "downloads").unlink()
    caches = [f"GOCACHE={build}/go-packages", f"GOMODCACHE={build}/go-modules"]
    measure.sync_pending()
    try:
        return measure.run(["env", *caches, *project.command("source=modules")], project.root)
    finally:
        remove_folder(build)
