"""Compare writing the sample's tarballs and ISOs with tar, xorriso and openssl, two machines at a time."""

import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.bench import build, measure, table
from tests.bench.comparison import RESULTS
from tests.bench.measure import Goal
from tests.conftest import Project, copy_project

SHARING = ("xfs", "btrfs")
REFERENCE = "tar, xorriso and openssl"
# The arguments are a machine's name, and the folders with the members of its tarball and the other files of its ISO.
_SCRIPT = """\
tar -cf "$1.tar" -C "$2" .
xorriso -as mkisofs -quiet -iso-level 3 -J -R -V cidata -o "$1.iso" -graft-points "node.tar=$1.tar" "$3"
openssl dgst -sha256 "$1.tar" "$1.iso"
"""


class Round(NamedTuple):
    """The figures of one round.

    Attributes:
        build: Seconds of a `doit node` that writes the media, less those of one that finds them up to date.
        processor: The same difference in processor time.
        reference: Seconds until the reference's programs have ended.
        synced: Seconds until their files are on the disk, as those of a build are.
        used: Bytes by which the build has reduced the free space.
        peak: Bytes of memory.
    """

    build: float
    processor: float
    reference: float
    synced: float
    used: float
    peak: float


def main(build_host: str, rounds: int = 3) -> None:
    """Print a table, and write it to build/bench/media.md. The file system of build/bench decides the goals."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
        project = copy_project(Path(folder))
        project.remember(build.CLUSTER)
        project.doit("node")
        text = "\n".join([*table.rows(bench(project, rounds)), "", f"Medians of {rounds} rounds; {build_host}.", ""])
    (RESULTS / "media.md").write_text(text)
    print(text, end="")


def bench(project: Project, rounds: int) -> list[Goal]:
    """Measure in a project that has its media."""
    with tempfile.TemporaryDirectory(dir=project.root) as folder:
        _unpack(project, Path(folder))
        results = [_round(project, Path(folder)) for _ in range(rounds)]
    result = Round(*map(median, zip(*results, strict=True)))
    is_sharing = subprocess.check_output(["stat", "-f", "-c", "%T", project.root], text=True).strip() in SHARING
    limit = 0.4 if is_sharing else 0.7
    goals = [
        Goal("write the media", result.build, result.reference, limit, REFERENCE),
        Goal("the same, if the reference syncs too", result.build, result.synced, limit, f"{REFERENCE}, and sync"),
        Goal("peak memory", max(other.peak for other in results), 300e6, 1, "300 MB", "MB"),
    ]
    return [*goals, Goal("disk space", result.used, 1.5e9, 1, "1500 MB", "MB")] if is_sharing else goals


def _unpack(project: Project, folder: Path) -> None:
    """Unpack the media of one machine of each role. Machines share these inputs, as they share the cache in a build."""
    for role in ("control", "worker"):
        for kind, pattern in (("tar", "nodes/{}-1.tar"), ("iso", "seeds/{}-1.iso")):
            target = folder / f"{role}-{kind}"
            target.mkdir()
            archive = project.root / "build" / build.CLUSTER / pattern.format(role)
            subprocess.run(["bsdtar", "-xf", archive, "-C", target, "--exclude=node.tar"], check=True)


def _round(project: Project, inputs: Path) -> Round:
    files = build.artifacts(project)
    machines = sorted({path.stem for path in files})
    idle = measure.run(project.command("node"), project.root)
    for path in files:
        path.unlink()
    free = _settled_free_space(project.root)
    run = measure.run(project.command("node"), project.root)
    used = free - _settled_free_space(project.root)

    measure.warm(path for path in inputs.rglob("*") if path.is_file())
    with tempfile.TemporaryDirectory(dir=project.root) as folder, ThreadPoolExecutor(2) as pool:

        def write(machine: str) -> None:
            role = inputs / machine.partition("-")[0]
            measure.run(["sh", "-ec", _SCRIPT, "sh", machine, f"{role}-tar", f"{role}-iso"], Path(folder))

        started = time.perf_counter()
        list(pool.map(write, machines))
        reference = time.perf_counter() - started
        measure.sync_pending()
        synced = time.perf_counter() - started
    result = Round(run.seconds - idle.seconds, run.processor - idle.processor, reference, synced, used, run.peak)
    print(result, file=sys.stderr, flush=True)
    return result


def _settled_free_space(folder: Path) -> int:
    """Return the free bytes when they have stopped changing. XFS frees the blocks of deleted files later."""
    earlier = None
    for _ in range(10):
        measure.sync_pending()
        free = shutil.disk_usage(folder).free
        if free == earlier:
            break
        earlier = free
        time.sleep(0.3)
    return free
