"""Build the sample cluster with warm caches, and compare the time with the least work for the same artifacts."""

import shutil
import sys
import tempfile
from pathlib import Path
from statistics import median

from nodebake.builder.sources import records
from tests.bench import measure
from tests.bench.measure import Floor, Goal, Run
from tests.bench.table import Result, written
from tests.conftest import REMEMBERED, ROOT, Project, copy_project
from tests.support.builder.artifacts import layer_files

CLUSTER = "ha"


def main(build_host: str, rounds: int = 5) -> None:
    """Write build/bench/bench.md and bench.json, and print the former."""
    (ROOT / "build" / "bench").mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=ROOT / "build" / "bench") as folder:
        result = bench(copy_project(Path(folder)), rounds, build_host)
    print(written(result, ROOT / "build" / "bench"), end="")


def bench(project: Project, rounds: int, build_host: str) -> Result:
    """Measure in a copy of the project. Measure compared programs in turns, so that the host treats them alike."""
    project.remember(CLUSTER)
    tell("baking once, so that the cache is filled and the secrets are generated")
    project.doit()
    if not REMEMBERED.exists():
        REMEMBERED.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(project.lock(CLUSTER).path, REMEMBERED)
    bakes, floors = rebakes(project, rounds)
    seconds = median(run.seconds for run in bakes)
    goals = [
        Goal(
            "full build, warm cache",
            seconds,
            median(floor.seconds for floor in floors),
            1.5,
            "hashing and writing the same files once",
        ),
        Goal("peak memory", max(run.peak for run in bakes), 300e6, 1, "300 MB", "MB"),
    ]
    parts = {
        "floor: hashing": median(floor.hashing for floor in floors),
        "floor: writing, synced": median(floor.writing for floor in floors),
        "processor, build": median(run.processor for run in bakes),
        "processor, floor": median(floor.processor for floor in floors),
    }
    return Result(goals, parts, build_host, rounds, sum(path.stat().st_size for path in artifacts(project)))


def rebakes(project: Project, rounds: int) -> tuple[list[Run], list[Floor]]:
    """Measure full builds without any artifact, record or state, each followed by the least work for the same files."""
    bakes: list[Run] = []
    floors: list[Floor] = []
    build = project.root / "build" / CLUSTER
    for number in range(rounds):
        tell(f"full build {number + 1} of {rounds}")
        read = inputs(project)
        measure.warm(read)
        shutil.rmtree(build)
        measure.sync_pending()
        bakes.append(measure.run(project.command(), project.root))
        copied = artifacts(project)
        measure.warm([*read, *copied])
        measure.sync_pending()
        floors.append(measure.floor(read, copied, project.root / "build" / "floor"))
    return bakes, floors


def artifacts(project: Project) -> list[Path]:
    """Return the node tarballs and seeds, which are all large files that a build writes."""
    folder = project.root / "build" / CLUSTER
    return sorted(path for path in folder.rglob("*") if path.suffix in (".tar", ".iso"))


def inputs(project: Project) -> list[Path]:
    """Return the files in the download cache that the payloads are made from, each once."""
    folder = project.root / "build" / CLUSTER
    files = [file for record in folder.glob("binaries/*.json") for file in records.read_fetched(record)]
    # Packages are only listed in the bill of materials. Their programs are in the first file, an archive.
    files += [records.read_fetched(record)[0] for record in folder.glob("packages/*.json")]
    images = [image for record in folder.glob("images/*.json") for image in records.read_images(record)]
    files += [blob for image in images for blob in image.blobs]
    layers = {path for role in ("control-plane", "worker") for path in layer_files(folder, role).values()}
    return sorted({project.root / file.path for file in files} | layers)


def tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
