"""Run the benchmarks. README.md describes them.

`python -m tests.bench [ROUNDS]`: build the sample cluster, and compare the time with the least work.
`python -m tests.bench boot [ROUNDS]`: boot clusters in the lab.
`python -m tests.bench installation`: compare an empty server with a disk image, from power-on to Ready.
`python -m tests.bench bundles`: measure the bundles and the restarts for changes of the software.
`python -m tests.bench updates`: apply small changes to six machines in the lab.
`python -m tests.bench addons`: compare builds with and without the default add-ons.
`python -m tests.bench large-image [MB]`: measure the memory for building, carrying and serving a large image.
`python -m tests.bench scale`: build clusters of up to 5,000 machines.
`python -m tests.bench report`: measure how long the report of 5,000 workers takes to write and to open.
`python -m tests.bench phases`: measure where a full build spends its time.
`python -m tests.bench others [ROUNDS]`: compare the build with shell scripts that do the same work.
`python -m tests.bench flood`: let 5,000 machines request their certificates.
`python -m tests.bench crowd`: let 500 machines download their payload from one server.
`python -m tests.bench rollout [MACHINES]`: update 5,000 simulated machines.
"""

from __future__ import annotations

import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from nodebake.builder.sources import records
from nodebake.builder.util.workers import CORES
from tests.bench import (
    addons,
    boot,
    bundles,
    content,
    crowd,
    flood,
    installation,
    large_image,
    measure,
    others,
    phases,
    report,
    rollout,
    scale,
    updates,
)
from tests.bench.measure import Floor, Goal, Run
from tests.bench.table import Result, written
from tests.conftest import REMEMBERED, ROOT, Project, copy_project
from tests.support.artifacts import layer_files

CLUSTER = "ha"


def main() -> None:
    if sys.argv[1:2] == ["boot"]:
        boot.main(int(sys.argv[2]) if len(sys.argv) > 2 else 7, build_host())
        return
    if sys.argv[1:2] == ["installation"]:
        installation.main(build_host())
        return
    if sys.argv[1:2] == ["bundles"]:
        bundles.main(build_host())
        return
    if sys.argv[1:2] == ["updates"]:
        updates.main(build_host())
        return
    if sys.argv[1:2] == ["addons"]:
        addons.main(build_host())
        return
    if sys.argv[1:2] == ["content"]:
        content.main(build_host())
        return
    if sys.argv[1:2] == ["large-image"]:
        large_image.main(build_host(), int(sys.argv[2]) if len(sys.argv) > 2 else 5000)
        return
    if sys.argv[1:2] == ["scale"]:
        scale.main(build_host())
        return
    if sys.argv[1:2] == ["report"]:
        report.main(build_host())
        return
    if sys.argv[1:2] == ["phases"]:
        phases.main(build_host())
        return
    if sys.argv[1:2] == ["others"]:
        others.main(build_host(), int(sys.argv[2]) if len(sys.argv) > 2 else 3)
        return
    if sys.argv[1:2] == ["crowd"]:
        crowd.main(build_host())
        return
    if sys.argv[1:2] == ["flood"]:
        flood.main(build_host())
        return
    if sys.argv[1:2] == ["rollout"]:
        rollout.main(build_host(), int(sys.argv[2]) if len(sys.argv) > 2 else rollout.MACHINES)
        return
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 5
    (ROOT / "build" / "bench").mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=ROOT / "build" / "bench") as folder:
        result = bench(copy_project(Path(folder)), rounds)
    print(written(result, ROOT / "build" / "bench"), end="")


def bench(project: Project, rounds: int) -> Result:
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
    return Result(goals, parts, build_host(), rounds, sum(path.stat().st_size for path in artifacts(project)))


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
    files += [image.archive for record in folder.glob("images/*.json") for image in records.read_images(record)]
    layers = {path for role in ("control-plane", "worker") for path in layer_files(folder, role).values()}
    return sorted({project.root / file.path for file in files} | layers)


def build_host() -> str:
    """Describe the build host in one line: processors, kernel, Python, and the file system of build/."""
    system = subprocess.run(["stat", "-f", "-c", "%T", ROOT / "build"], capture_output=True, text=True).stdout.strip()
    return f"{CORES} cores, {platform.system()} {platform.machine()}, Python {platform.python_version()}, {system}"


def tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
