"""Measure builds of thousands of machines: large.yaml with several sizes, and changes to the largest cluster.

README.md describes what is measured.
"""

import itertools
import json
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.bench import measure, table
from tests.bench.measure import Goal, Run
from tests.conftest import ROOT, Project, copy_project
from tests.support.builder.cluster_files import edit

SIZES = (50, 500, 5_000)  # workers
LARGEST = SIZES[-1]
FULL = 50  # workers with full media: 20 GB
PREPARED = ("binaries", "packages", "images", "os")  # tasks that run before the clock starts
ROUNDS = 5
SMALL = 3  # builds of each smaller size in a round, because the cost of one machine is a small difference there


def main(build_host: str) -> None:
    """Write build/bench/scale.md and scale.json, and print the former."""
    folder = ROOT / "build" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=folder) as copy:
        project = copy_project(Path(copy))
        # In turns, since a host is faster at one time than at another.
        runs = [(workers, whole(project, workers)) for workers in (*SIZES[:-1] * SMALL, LARGEST) * ROUNDS]
        bakes = {size: min((run for of, run in runs if of == size), key=lambda run: run.seconds) for size in SIZES}
        size = on_disk(project.root / "build" / f"large-{LARGEST}")
        edit = replace_a_worker(project)
        goals = [*summed_up(bakes, size, edit), full_media(project)]
    costs = per_machine(bakes)
    text = markdown(goals, bakes, costs, build_host)
    (folder / "scale.md").write_text(text)
    facts = {
        "goals": table.facts(goals),
        "per machine": costs,
        "bakes": {size: vars(run) for size, run in bakes.items()},
    }
    (folder / "scale.json").write_text(json.dumps({**facts, "admin": build_host}, indent=1) + "\n")
    print(text, end="")


def cluster_file(project: Project, workers: int, *, late: int = 0) -> Path:
    """Write large.yaml with this number of workers. late: how many of the last ones have other names and addresses."""
    text = (project.clusters / "large.yaml").read_text()
    text = text.replace("name: large\n", f"name: large-{workers}\n", 1).replace(
        f"count: {LARGEST}", f"count: {workers - late}", 1
    )
    if late:
        text = text.rstrip("\n") + f"\n  - {{name: late, role: worker, count: {late}, firstAddress: 172.16.4.1}}\n"
    file = project.clusters / f"large-{workers}.yaml"
    file.write_text(text)
    return file


def whole(project: Project, workers: int) -> Run:
    """Measure the build of a new cluster, without the creation of its secret store and the tasks in PREPARED."""
    file = cluster_file(project, workers)
    for before in (project.root / "build" / file.stem, file.with_name(f"{file.name}.secrets")):
        shutil.rmtree(before, ignore_errors=True)
    project.forget(file.stem)
    project.remember(file.stem)
    project.doit(f"cluster={file}", *PREPARED)
    measure.sync_pending()
    tell(f"{workers} workers")
    return measure.run(project.command(f"cluster={file}"), project.root)


def replace_a_worker(project: Project) -> Run:
    """Measure a build of the largest cluster after one of its workers was replaced by another."""
    file = cluster_file(project, LARGEST, late=1)
    tell("another worker")
    run = measure.run(project.command(f"cluster={file}"), project.root)
    shutil.rmtree(project.root / "build" / file.stem)
    return run


def full_media(project: Project) -> Goal:
    """Compare node tarballs and seeds that contain their payload with `cat` of the same bytes into as many files."""
    file = cluster_file(project, FULL)
    edit(file, "media: {type: full}", "operatingSystem: {type: none}")
    build = project.root / "build" / file.stem
    shutil.rmtree(build)
    project.doit(f"cluster={file}", "payload")
    tell(f"{FULL} workers with full media")
    measure.sync_pending()
    baked = measure.run(project.command(f"cluster={file}", "node"), project.root)
    parts = project.root / "build" / "parts"
    parts.mkdir()
    lines = ["set -e"]
    for tarball in sorted((build / "nodes").iterdir()):
        role = "control-plane" if tarball.name.startswith("control") else "worker"
        payload = parts / role
        rest = parts / f"{tarball.name}.rest"
        copy = parts / tarball.name
        with tarfile.open(tarball) as tar, tarball.open("rb") as source:
            rest.write_bytes(source.read(tar.getmembers()[2].offset))
            if not payload.exists():
                payload.write_bytes(source.read())
        lines += [f"cat {rest} {payload} >{copy}", f"cat {copy} >{copy}.iso"]
    shutil.rmtree(build / "nodes")
    shutil.rmtree(build / "seeds")
    measure.sync_pending()
    copied = measure.run(["sh", "-c", "\n".join([*lines, "sync"])], project.root)
    shutil.rmtree(parts)
    return Goal(f"{FULL} machines with full media", baked.seconds, copied.seconds, 1.5, "cat of the same bytes, synced")


def on_disk(folder: Path) -> int:
    """Return how many bytes of the disk a folder uses."""
    return sum(path.stat().st_blocks * 512 for path in folder.rglob("*"))


def per_machine(bakes: Mapping[int, Run]) -> dict[str, float]:
    """Return the seconds for each additional machine, between one size and the next."""
    steps = itertools.pairwise(SIZES)
    return {f"{few} to {many}": (bakes[many].seconds - bakes[few].seconds) / (many - few) for few, many in steps}


def summed_up(bakes: Mapping[int, Run], size: int, edit: Run) -> list[Goal]:
    largest = bakes[LARGEST]
    few, many = per_machine(bakes).values()
    return [
        Goal(f"full bake, {LARGEST} workers", largest.seconds, 60, 1, "the goal"),
        Goal("peak memory of it", largest.peak, 300e6, 1, "300 MB", "MB"),
        Goal("disk that it takes", size, 3e9, 1, "3000 MB", "MB"),
        Goal("a thousand machines more, at 5,000", 1000 * many, 1000 * few, 1.2, "at 500"),
        Goal("another worker, with the control planes", edit.seconds, 5, 1, "a few seconds"),
    ]


def markdown(goals: Sequence[Goal], bakes: Mapping[int, Run], costs: Mapping[str, float], build_host: str) -> str:
    lines = [
        *table.rows(goals),
        "",
        f"The fastest of {ROUNDS} full bakes ({ROUNDS * SMALL} of the smaller ones); {build_host}.",
        "",
        *(
            f"- {size} workers: {run.seconds:.1f} s, {run.processor:.1f} s of processor, {run.peak / 1e6:.0f} MB"
            for size, run in bakes.items()
        ),
        *(f"- one machine more, {steps} workers: {seconds * 1e3:.1f} ms" for steps, seconds in costs.items()),
    ]
    return "\n".join(lines) + "\n"


def tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
